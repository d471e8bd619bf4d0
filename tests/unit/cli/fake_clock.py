"""A stand-in for the module `time`, for commands that block."""


class FakeClock:
    """Time passes only in `sleep`."""

    now_s = 0.0

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds
