"""Make a Python process on Linux offer only what macOS does. Put this directory on PYTHONPATH.

Each sync appends its kind and the file's path to the file that SYNC_LOG names.
"""

import ctypes
import errno
import fcntl
import os
import resource
import select
import signal
import socket
import sys
import time

OPEN_MAX = 10_240

socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
LINUX_ONLY = {
    os: "fdatasync posix_fallocate posix_fadvise pipe2 pidfd_open eventfd memfd_create copy_file_range splice "
    "sched_getaffinity sched_setaffinity getxattr setxattr listxattr O_DIRECT O_TMPFILE O_PATH O_NOATIME",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK",
    select: "epoll",
    signal: "sigtimedwait sigwaitinfo pidfd_send_signal",
    resource: "prlimit",
    time: "CLOCK_BOOTTIME",
}
for module, names in LINUX_ONLY.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count
sys.modules.pop("selectors", None)  # it may already have chosen epoll

_fsync, _fcntl, _setrlimit = os.fsync, fcntl.fcntl, resource.setrlimit


def _sync(kind, descriptor):
    _fsync(descriptor)
    with open(os.environ["SYNC_LOG"], "a") as log:
        log.write(f"{kind} {os.readlink(f'/proc/self/fd/{descriptor}')}\n")


def _fcntl_with_full_sync(descriptor, command, *arguments):
    return _sync("full", descriptor) if command == fcntl.F_FULLFSYNC else _fcntl(descriptor, command, *arguments)


def _setrlimit_up_to_open_max(kind, limits):
    if kind == resource.RLIMIT_NOFILE and limits[0] > OPEN_MAX:
        raise ValueError("current limit exceeds maximum limit")
    _setrlimit(kind, limits)


def _hide(event, arguments):
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    if event == "ctypes.dlsym" and arguments[1] == "prctl":
        raise AttributeError("symbol not found: prctl")


fcntl.F_FULLFSYNC = 51
fcntl.fcntl = _fcntl_with_full_sync
os.fsync = lambda descriptor: _sync("plain", descriptor)
resource.setrlimit = _setrlimit_up_to_open_max
_setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
sys.addaudithook(_hide)
assert not hasattr(ctypes.CDLL(None), "prctl")
