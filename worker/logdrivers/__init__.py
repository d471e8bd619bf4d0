"""Log drivers: the formats of syslog, journald, GELF and Fluentd, and the connections to them.

Start with `driver.py`. `worker.engine.logs` supplies the lines.
"""
