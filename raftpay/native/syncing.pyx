# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True
"""The main loop of the thread that syncs the journal to disk (storage/fsync.py)."""

from libc.stdint cimport uint32_t

cdef extern from *:
    const uint32_t RAFTPAY_SOURCE

# hatch_build.py passes in the CRC-32 of the sources, so that a stale build can be detected.
SOURCE_CRC = RAFTPAY_SOURCE

cdef extern from *:
    """
    #include <errno.h>
    #include <time.h>
    #include <unistd.h>

    static inline long long steady_ns(void) {
        struct timespec now;
        clock_gettime(CLOCK_MONOTONIC, &now);
        return now.tv_sec * 1000000000LL + now.tv_nsec;
    }

    /* A pipe moves so few bytes whole or not at all. Returns 0, or the errno of a pipe. */
    static int sync_as_ordered(int orders, int outcomes) {
        for (;;) {
            long long descriptor, outcome[2];
            ssize_t done;
            do done = read(orders, &descriptor, sizeof descriptor); while (done < 0 && errno == EINTR);
            if (done != sizeof descriptor) return done < 0 ? errno : EPIPE;
            if (descriptor < 0) return 0;
            outcome[1] = -steady_ns();
    #ifdef __linux__
            do outcome[0] = fdatasync((int)descriptor) ? errno : 0; while (outcome[0] == EINTR);
    #else
            outcome[0] = ENOSYS;
    #endif
            outcome[1] += steady_ns();
            do done = write(outcomes, outcome, sizeof outcome); while (done < 0 && errno == EINTR);
            if (done < 0) return errno;
        }
    }
    """
    int sync_as_ordered(int orders, int outcomes) noexcept nogil


def serve_syncs(int orders, int outcomes):
    """Read file descriptors from the pipe `orders`, and call fdatasync on each, until one is negative.

    After each call, write its errno (or 0) and its duration in nanoseconds to the pipe `outcomes`. All numbers have 64
    bits. Raises OSError if a pipe fails.
    """
    cdef int error
    with nogil:
        error = sync_as_ordered(orders, outcomes)
    if error:
        raise OSError(error, "a pipe of the thread that syncs the journal has failed")
