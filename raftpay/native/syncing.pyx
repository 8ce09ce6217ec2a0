# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True
"""The main loop of the thread that syncs the journal to disk (storage/fsync.py)."""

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

    /* storage/fsync.py packs this as _ORDER. */
    typedef struct { long long segment, mirror, offset, length; char data[128]; } sync_order;

    static int sync_data(int descriptor) {
    #ifdef __linux__
        while (fdatasync(descriptor)) if (errno != EINTR) return errno;
        return 0;
    #else
        return ENOSYS;
    #endif
    }

    /* Returns 0, or the errno of the step whose number it leaves in `step`. */
    static int carry_out(const sync_order *order, long long *step) {
        int error;
        ssize_t done;
        *step = 0;
        if ((error = sync_data((int)order->segment))) return error;
        *step = 1;
        if (order->length > (long long)sizeof order->data) return EINVAL;
        done = pwrite((int)order->mirror, order->data, order->length, order->offset);
        if (done != order->length) return done < 0 ? errno : EIO;
        *step = 2;
        return sync_data((int)order->mirror);
    }

    /* A pipe moves so few bytes whole or not at all. Returns 0, or the errno of a pipe. */
    static int sync_as_ordered(int orders, int outcomes) {
        for (;;) {
            sync_order order;
            long long outcome[3];
            ssize_t done;
            do done = read(orders, &order, sizeof order); while (done < 0 && errno == EINTR);
            if (done != sizeof order) return done < 0 ? errno : EPIPE;
            if (order.segment < 0) return 0;
            outcome[2] = -steady_ns();
            outcome[1] = carry_out(&order, &outcome[0]);
            outcome[2] += steady_ns();
            do done = write(outcomes, outcome, sizeof outcome); while (done < 0 && errno == EINTR);
            if (done < 0) return errno;
        }
    }
    """
    int sync_as_ordered(int orders, int outcomes) noexcept nogil


def serve_syncs(int orders, int outcomes):
    """Carry out each order from the pipe `orders`, until one has a negative descriptor.

    Write each outcome to the pipe `outcomes`. storage/fsync.py describes both. Raises OSError if a pipe fails.
    """
    cdef int error
    with nogil:
        error = sync_as_ordered(orders, outcomes)
    if error:
        raise OSError(error, "a pipe of the thread that syncs the journal has failed")
