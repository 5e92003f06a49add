/*
 * Preloaded into a node: each sync takes longer while the file SLOW_SYNCS exists. The size of the file is the
 * delay in milliseconds. An empty file stands for 2 s.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

/* A node writes and syncs its log with one pwritev2, which bypasses libc. Without that, it calls fdatasync. */
__attribute__((constructor)) static void refuse_pwritev2(void)
{
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_pwritev2, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | ENOSYS),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0 || prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program) != 0)
        abort();
}

static int slowly(long call, int file)
{
    const char *path = getenv("SLOW_SYNCS");
    struct stat delay;
    if (path != NULL && stat(path, &delay) == 0)
        usleep(1000 * (delay.st_size > 0 ? (useconds_t)delay.st_size : 2000));
    return (int)syscall(call, file);
}

int fsync(int file)
{
    return slowly(SYS_fsync, file);
}

int fdatasync(int file)
{
    return slowly(SYS_fdatasync, file);
}
