/*
 * Runs the main function of another C test on a thread with the default stack, which has 128 KiB with musl.
 * Go calls the library on such threads. The program is linked with --wrap=main.
 */
#include <pthread.h>
#include <stddef.h>

int __real_main(int argc, char **argv);

static int count, status = 1;

static void *run(void *arguments)
{
    status = __real_main(count, arguments);
    return NULL;
}

int __wrap_main(int argc, char **argv)
{
    pthread_t thread;
    count = argc;
    return pthread_create(&thread, NULL, run, argv) != 0 || pthread_join(thread, NULL) != 0 || status != 0;
}
