"""Docker's HTTP API, and Shoal's additions under /shoal.

Start with `app.py`. Handlers only translate between HTTP and the engine or the manager.
"""
