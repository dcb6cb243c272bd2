"""Compares container networks side by side. Run it with `make bench`.

`scenarios` lists what is measured, `lab` and `networks` set it up, `load` measures it, and `report`
and `chart` present the results.
"""
