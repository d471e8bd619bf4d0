"""Lets one operation meet faults on three simulated managers, more exactly than a scenario can.

case.py   shapes of service, operations and faults, and a case as one line
play.py   plays a case, and measures it
"""
