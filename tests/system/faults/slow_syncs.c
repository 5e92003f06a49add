/* Preloaded into nodes by needless_elections.py: each sync takes 2 s more while the file SLOW_SYNCS exists. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int slowly(long call, int file)
{
    const char *path = getenv("SLOW_SYNCS");
    if (path != NULL && access(path, F_OK) == 0)
        sleep(2);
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
