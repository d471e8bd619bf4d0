"""What commands print: tables, templates, plans and logs.

Start with `format.py`. All text passes through `sanitize_terminal.py`, so that control characters
from users never reach the terminal.
"""
