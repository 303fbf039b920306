"""The benchmarks of `benches/run`. Each is a module with a function `main`, and its docstring is its help."""
