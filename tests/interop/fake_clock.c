/* A library for LD_PRELOAD that adds CLOCK_SHIFT_SECONDS to the wall clock. */

#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = (int)syscall(SYS_clock_gettime, clock, now);
    const char *shift = getenv("CLOCK_SHIFT_SECONDS");
    if (result == 0 && clock == CLOCK_REALTIME && shift != NULL) {
        now->tv_sec += strtoll(shift, NULL, 10);
    }
    return result;
}
