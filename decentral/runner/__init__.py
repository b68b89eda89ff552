"""Running specs into run folders: single runs, checkpoints, resuming, tuning and sweeps."""
