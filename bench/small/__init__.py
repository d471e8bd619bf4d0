"""Measures who suffers when a small machine runs out of memory or disk: `python -m bench.small`.

Start with `rows.py`, which causes the shortages. `promises.py` judges what `probes.py` saw.
"""
