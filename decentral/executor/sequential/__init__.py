"""The sequential executor, which runs one event at a time and stores each worker's state in
separate arrays.
"""
