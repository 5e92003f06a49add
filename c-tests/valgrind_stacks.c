/*
 * Preloaded into programs under valgrind, so that their threads start quickly.
 *
 * The C library maps a stack with a guard page as inaccessible, and then opens all of it but that page. Memcheck
 * follows the second step byte by byte and stops all threads meanwhile: 0.6 s for the 64 MiB of a client thread. A few
 * such threads of one node use up the 10 s that another node has for its stop. A stack without a guard page is mapped
 * in one step. The runs without valgrind keep their guard pages.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>

int pthread_attr_init(pthread_attr_t *attributes)
{
    int (*original)(pthread_attr_t *);
    int error;
    *(void **)&original = dlsym(RTLD_NEXT, "pthread_attr_init");
    error = original(attributes);
    return error != 0 ? error : pthread_attr_setguardsize(attributes, 0);
}
