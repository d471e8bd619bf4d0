"""Measures what faults and planned work cost the visitors of a site: `python -m bench.faults`.

Start with `rows.py`, which causes the faults. `promises.py` judges what the visitors saw.
"""
