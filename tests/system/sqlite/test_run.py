"""`dqlite run` changes nothing of its process that `env` would not."""

import os
import resource
import signal
import subprocess

import pytest

# Writes what it has inherited into the file that its first argument names.
REPORTER = r"""
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <sys/resource.h>
#include <sys/stat.h>
extern char **environ;
int main(int count, char **arguments) {
    int flags[32];
    for (int fd = 0; fd < 32; fd++) flags[fd] = fcntl(fd, F_GETFD);
    FILE *out = fopen(arguments[1], "w");
    for (int fd = 0; fd < 32; fd++) fprintf(out, "descriptor %d: %d\n", fd, flags[fd]);
    sigset_t blocked;
    sigprocmask(SIG_BLOCK, NULL, &blocked);
    for (int number = 1; number < 32; number++) {
        struct sigaction action;
        sigaction(number, NULL, &action);
        fprintf(out, "signal %d: %d %d\n", number, action.sa_handler == SIG_IGN, sigismember(&blocked, number));
    }
    for (int kind = 0; kind < RLIM_NLIMITS; kind++) {
        struct rlimit limit;
        getrlimit(kind, &limit);
        fprintf(out, "limit %d: %llu\n", kind, (unsigned long long)limit.rlim_cur);
    }
    fprintf(out, "umask %o\n", umask(0));
    for (int at = 0; at < count; at++) fprintf(out, "argument %s\n", arguments[at]);
    for (char **variable = environ; *variable; variable++) fprintf(out, "%s\n", *variable);
    return fclose(out);
}
"""


def as_a_service():
    for number in (
        signal.SIGPIPE,
        signal.SIGHUP,
        signal.SIGINT,
        signal.SIGSEGV,
        signal.SIGCHLD,
        signal.SIGXFSZ,
    ):
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE, signal.SIGTERM, signal.SIGUSR1])
    resource.setrlimit(resource.RLIMIT_NOFILE, (100, 200))
    os.umask(0o027)


STARTS = {
    "plain": lambda: None,
    "service": as_a_service,
    "no input": lambda: os.close(0),
    "no errors": lambda: os.close(2),
    "no streams": lambda: os.closerange(0, 3),
}


@pytest.mark.takes(2)
def test_run_passes_on_what_env_passes_on(cc, stage, vfs, work):
    (work / "reporter.c").write_text(REPORTER)
    command = [cc("reporter", work / "reporter.c"), work / "report", "--", "-x", "", "--version"]
    preload = f"LD_PRELOAD={vfs.with_name('preload.so').resolve()}"
    environment = {"Z": "last", "PATH": os.environ["PATH"], "A": ""}
    seen = set()
    for name, prepare in STARTS.items():
        reports = []
        for starter in ["env", preload], [stage.program, "run"]:
            subprocess.run([*starter, *command], env=environment, preexec_fn=prepare, check=True)
            reports.append((work / "report").read_text())
        assert reports[1] == reports[0], name
        seen.add(reports[0])
    assert len(seen) == len(STARTS)
