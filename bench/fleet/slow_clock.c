/* A process that preloads this sees time pass FACTOR times more slowly. Its processor time is left alone.
 * The compiler defines FACTOR, and ORIGIN_NS, the wall time at which the slow and the real wall clock agree. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <time.h>

#define SECOND_NS 1000000000LL
#define FIND_REAL(name) static typeof(name) *real; if (!real) real = dlsym(RTLD_NEXT, #name)

/* Only a wall time is anywhere near ORIGIN_NS. Monotonic times and durations are scaled from 0. */
static struct timespec scaled(const struct timespec *time, int times, int by) {
    int64_t ns = time->tv_sec * SECOND_NS + time->tv_nsec;
    int64_t origin_ns = ns > ORIGIN_NS / 2 ? ORIGIN_NS : 0;
    ns = origin_ns + (ns - origin_ns) * times / by;
    return (struct timespec){ns / SECOND_NS, ns % SECOND_NS};
}

static int longer_ms(int ms) {
    return ms > 0 && ms < INT32_MAX / FACTOR ? ms * FACTOR : ms;
}

int clock_gettime(clockid_t id, struct timespec *time) {
    FIND_REAL(clock_gettime);
    int result = real(id, time);
    if (id == CLOCK_REALTIME || id == CLOCK_MONOTONIC || id == CLOCK_MONOTONIC_COARSE || id == CLOCK_BOOTTIME)
        *time = scaled(time, 1, FACTOR);
    return result;
}

int epoll_wait(int file, struct epoll_event *events, int count, int ms) {
    FIND_REAL(epoll_wait);
    return real(file, events, count, longer_ms(ms));
}

int epoll_pwait(int file, struct epoll_event *events, int count, int ms, const sigset_t *signals) {
    FIND_REAL(epoll_pwait);
    return real(file, events, count, longer_ms(ms), signals);
}

int poll(struct pollfd *files, nfds_t count, int ms) {
    FIND_REAL(poll);
    return real(files, count, longer_ms(ms));
}

int sem_timedwait(sem_t *semaphore, const struct timespec *end) {
    FIND_REAL(sem_timedwait);
    struct timespec real_end = scaled(end, FACTOR, 1);
    return real(semaphore, &real_end);
}

int sem_clockwait(sem_t *semaphore, clockid_t id, const struct timespec *end) {
    FIND_REAL(sem_clockwait);
    struct timespec real_end = scaled(end, FACTOR, 1);
    return real(semaphore, id, &real_end);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *end) {
    FIND_REAL(pthread_cond_timedwait);
    struct timespec real_end = scaled(end, FACTOR, 1);
    return real(condition, mutex, &real_end);
}

int clock_nanosleep(clockid_t id, int flags, const struct timespec *time, struct timespec *left) {
    FIND_REAL(clock_nanosleep);
    struct timespec real_time = scaled(time, FACTOR, 1);
    return real(id, flags, &real_time, left);
}
