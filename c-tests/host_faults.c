/*
 * Preloaded into nodes by tests/system/faults/chaos.py: makes their wall clocks jump, and refuses them new threads, because the
 * kernel's limit of threads does not apply to root. Each process shares a `struct faults` with tests/system/faults/faults.py,
 * as a file in the directory HOST_FAULTS that is named after its id.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

struct faults {
    int64_t clock_ahead_s;
    int64_t refuses_threads;
    int64_t threads_refused;
};

static volatile struct faults *faults;

__attribute__((constructor)) static void prepare(void)
{
    char path[4096];
    const char *directory = getenv("HOST_FAULTS");
    int file;
    if (directory == NULL)
        return;
    snprintf(path, sizeof path, "%s/%d", directory, (int)getpid());
    file = open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    if (file < 0)
        return;
    if (ftruncate(file, sizeof *faults) == 0) {
        void *mapped = mmap(NULL, sizeof *faults, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
        faults = mapped == MAP_FAILED ? NULL : mapped;
    }
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now)
{
    int rc = (int)syscall(SYS_clock_gettime, clock, now);
    if (rc == 0 && clock == CLOCK_REALTIME && faults != NULL)
        now->tv_sec += faults->clock_ahead_s;
    return rc;
}

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*body)(void *), void *argument)
{
    __typeof__(pthread_create) *create = dlsym(RTLD_NEXT, "pthread_create");
    if (faults != NULL && faults->refuses_threads) {
        __atomic_add_fetch(&faults->threads_refused, 1, __ATOMIC_RELAXED);
        return EAGAIN;
    }
    return create(thread, attributes, body, argument);
}
