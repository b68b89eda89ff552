"""The time of one training step inside one worker: its workload, parallel layout, kernels
and collectives.
"""
