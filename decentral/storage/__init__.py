"""The files of run folders and sweeps: their names, formats, locks, readers and writers."""
