"""The FLOPs and memory of a model, and the time of one worker's step on real devices."""
