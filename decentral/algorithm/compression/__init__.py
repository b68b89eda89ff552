"""The compressors, which quantize or sparsify the messages of any method."""
