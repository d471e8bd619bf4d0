"""Docker's syntax and conventions: durations, sizes, image references, filters and Go templates.

Start with `value_syntax.py`. Each module follows the behaviour of Docker, because users' files and
scripts depend on it.
"""
