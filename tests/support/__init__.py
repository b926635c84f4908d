"""Code that the Python suites share. To import it, put `tests` on `PYTHONPATH` and `MYPYPATH`."""
