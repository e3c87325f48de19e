// Gives a server the time that a test has written to the file $TEST_CLOCK, in microseconds since 1970.
// The clock for timeouts runs on.
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile long long *micros;

__attribute__((constructor)) static void start(void) {
    micros = mmap(0, 8, PROT_READ, MAP_SHARED, open(getenv("TEST_CLOCK"), O_RDONLY), 0);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!micros || (clock != CLOCK_REALTIME && clock != CLOCK_MONOTONIC_RAW))
        return syscall(SYS_clock_gettime, clock, time);
    long long now = *micros;
    *time = (struct timespec){now / 1000000, now % 1000000 * 1000};
    return 0;
}

int gettimeofday(struct timeval *time, void *zone) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    *time = (struct timeval){now.tv_sec, now.tv_nsec / 1000};
    return 0;
}
