"""Tells people who are not looking about the errors of `shoal why`.

notifications  decides what a receiver has to hear, without I/O
webhook        calls a URL
notifier       does both, while this manager leads
"""
