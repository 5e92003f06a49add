"""Process descriptors. Builds of Python for an old C library, such as conda's, lack `os.pidfd_open`."""

import ctypes
import os

# The number is the same on all processors that we test.
SYS_PIDFD_OPEN = 434


def pidfd_open(pid):
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
