/* Preloaded into every node. It delays syncs while the file /run/slow-disks exists, so that a power
 * loss finds many of them in progress. The controls also set SYNC_BUG:
 *
 *   all        No sync does anything.
 *   snapshots  The syncs of new snapshot files do nothing.
 *   early      On a slow disk, the syncs of the log return before their data is durable.
 *
 * It also logs each reuse of a segment, and each step that frees a removed one. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { DELAY_MILLISECONDS = 20, EARLY_MILLISECONDS = 100 };

static bool has_bug(const char *name) {
    const char *bug = getenv("SYNC_BUG");
    return bug != NULL && strcmp(bug, name) == 0;
}

static bool has_extension(int descriptor, const char *extension) {
    char link[64], path[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    const char *dot = readlink(link, path, sizeof path - 1) < 0 ? NULL : strrchr(path, '.');
    return dot != NULL && strcmp(dot, extension) == 0;
}

/* True for the first call in each period of EARLY_MILLISECONDS. */
static bool is_due(void) {
    static atomic_long previous;
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    long period = (now.tv_sec * 1000 + now.tv_nsec / 1000000) / EARLY_MILLISECONDS;
    return atomic_exchange(&previous, period) != period;
}

static int sync_with(long call, int descriptor) {
    if (has_bug("all") || (has_bug("snapshots") && has_extension(descriptor, ".part"))) {
        return 0;
    }
    if (access("/run/slow-disks", F_OK) == 0) {
        if (has_bug("early") && has_extension(descriptor, ".wal") && !is_due()) {
            return 0;
        }
        usleep(DELAY_MILLISECONDS * 1000);
    }
    return (int)syscall(call, descriptor);
}

int fsync(int descriptor) { return sync_with(SYS_fsync, descriptor); }

int fdatasync(int descriptor) { return sync_with(SYS_fdatasync, descriptor); }

int rename(const char *from, const char *to) {
    if (strstr(from, "/recycled-") != NULL) {
        fputs("segment reused\n", stderr);
    }
    return renameat(AT_FDCWD, from, AT_FDCWD, to);
}

int ftruncate64(int descriptor, off64_t length) {
    if (has_extension(descriptor, ".wal (deleted)")) {
        fputs("removed segment shortened\n", stderr);
    }
    return (int)syscall(SYS_ftruncate, descriptor, length);
}
