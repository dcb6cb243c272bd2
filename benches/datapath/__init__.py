"""Compares container networks side by side. Run it with `make bench`.

`suites` lists what is measured, and `runner` schedules it. `lab`, `engines` and `networks` set it
up, `load` and `traffic` measure it, `results` stores it, and `report` and `chart` present it.
"""
