"""Applications that are built on the simulator. The rest of the package, except the command line, imports none of them."""
