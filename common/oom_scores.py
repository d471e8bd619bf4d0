"""The values of `oom_score_adj`, by which the kernel chooses what to kill when memory runs out.

The kernel adds a process's share of the memory, in thousandths, and kills the highest sum.
"""

STATEFUL_SCORE = 0  # also of the proxy
TASK_SCORE = 300
GROWER_SCORE = 999
FIRST_TO_DIE = 1000
