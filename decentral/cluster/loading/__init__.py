"""The conversion of graphs, files and tables to a cluster."""
