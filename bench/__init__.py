"""Benchmarks. Each module with a main function runs as `python -m bench.NAME`.

Start with `main_job.py`. A peer is another product, or another commit, that is measured in the same
run; results are ratios to it. `docker_swarm.py` and `nomad.py` run the peers on lab machines.
"""
