// An LD_PRELOAD library that shifts the wall clock. 64-bit Linux only.
//
// $CLOCK_CONTROL names a file that holds a `struct control`. libfaketime cannot be used instead, because it crashes
// the host at startup.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

// Distinguishes wall clock deadlines from monotonic ones.
#define UPTIME_SECONDS_MAX 1000000000

static struct control {
    _Atomic int64_t offset_seconds;
    _Atomic int64_t shifted_reads;
} unshifted, *control = &unshifted;

static int (*real_clock_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void initialize(void) {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    int file = open(getenv("CLOCK_CONTROL"), O_RDWR);
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (control == MAP_FAILED) abort();
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    // Allocators read the clock before constructors run.
    int result = real_clock_gettime ? real_clock_gettime(clock, now) : syscall(SYS_clock_gettime, clock, now);
    int64_t offset = control->offset_seconds;
    if (offset != 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        now->tv_sec += offset;
        control->shifted_reads++;
    }
    return result;
}

int gettimeofday(struct timeval *result, void *zone) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    TIMESPEC_TO_TIMEVAL(result, &now);
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return result ? *result = now.tv_sec : now.tv_sec;
}

// The kernel compares a deadline with the real clock.
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    struct timespec real = *deadline;
    clockid_t clock = real.tv_sec > UPTIME_SECONDS_MAX ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    if (clock == CLOCK_REALTIME) real.tv_sec -= control->offset_seconds;
    return pthread_cond_clockwait(condition, mutex, clock, &real);
}
