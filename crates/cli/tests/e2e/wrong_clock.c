// A wall clock that a test can set: the test loads this before the C library of a server.
//
// The size of the file that WRONG_CLOCK names, minus 2^26, is the number of seconds to add.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <time.h>

static typeof(&clock_gettime) real;

int clock_gettime(clockid_t clock, struct timespec *time) {
    struct stat file;
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, time);
    if (clock == CLOCK_REALTIME && stat(getenv("WRONG_CLOCK"), &file) == 0) {
        time->tv_sec += file.st_size - (1 << 26);
    }
    return result;
}
