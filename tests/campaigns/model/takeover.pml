/*
 * A model of how a successor takes a ledger over through the backup target. `make check-takeover-model` checks it exhaustively, and
 * docs/internals/architecture.md maps each labelled step to its code.
 *
 * Raft is taken as given: there is one committed log, which only grows. Two nodes of the primary may both act as its
 * leader at any time, which covers leader changes and a deposed leader that has not noticed. The second node's file
 * may name another target. A request to the target takes effect at any later time, and may be refused (the target is
 * full) or stored without an answer. A process may stop for ever at any step.
 *
 * Defining one of the NO_... names below takes a safeguard out. The other names choose a setting. CLOCKS_STOP lets the
 * primary's clocks stand still. ARMING adds a second successor and an operator's pause in place of the second node.
 * MOVED begins in synchronous mode with the second node's target, so that the mode can end and begin in the other one.
 */

#ifdef MOVED
#define CLOCKS_STOP
#endif

#define ENTRIES 3
#define LEASE 1

/* The committed log. mode[i] is 0 if the backup is asynchronous after entry i, and else 1 + the node that began it. */
byte committed, mode[ENTRIES + 1];

/* The target. Bit i of `stored` stands for entry i, and bit n of `markers` for the marker that node n wrote. */
byte stored, markers, successor;
bool is_paused, is_decided;

/* The primary's nodes. `durable` has a bit for each entry that the node has found safe to release. */
byte applied[2], durable[2], lease_left[2], look_age[2];
bool has_other_target;

/* The successors. `inherited` is the last entry that the open ledger has. */
byte wait_left, inherited, open_count;
bool keeps_lineage;

/* The last entry that was applied anywhere, and the last that was applied in synchronous mode. */
byte revealed, promised;

#define BIT(i) (1 << (i))
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define IS_RIGHT_TARGET(n) (n == 0 || !has_other_target)

#ifdef NO_MARKER
#define SEES_MARKER(n) true
#else
#define SEES_MARKER(n) (mode[applied[n]] == 0 || IS_RIGHT_TARGET(n) == IS_RIGHT_TARGET(mode[applied[n]] - 1))
#endif

#if defined(NO_GATE)
#define IS_GATED(n) false
#elif defined(NO_GATE_FOR_LEAVING)
#define IS_GATED(n) (mode[applied[n]] != 0 && mode[applied[n] + 1] != 0)
#else
#define IS_GATED(n) (mode[applied[n]] != 0)
#endif

/* An entry is released once it and all entries before it are known to be in the target. */
#ifdef NO_CONTIGUITY
#define IS_RELEASED(n) (durable[n] >= BIT(applied[n] + 1))
#else
#define UP_TO(i) (BIT((i) + 1) - 2)
#define IS_RELEASED(n) ((durable[n] & UP_TO(applied[n] + 1)) == UP_TO(applied[n] + 1))
#endif

inline check() {
    /* Nothing that was applied in synchronous mode is lost. */
    assert(open_count == 0 || promised <= inherited);
    /* A successor keeps the lineage only if nothing at all was lost. */
    assert(!keeps_lineage || revealed <= inherited);
    assert(open_count <= 1)
}

inline list_log(last) {
    last = 0;
    do
    :: last < ENTRIES && (stored & BIT(last + 1)) -> last++
    :: else -> break
    od
}

/* The leader's event loop, and the applying of any node. */
proctype Node(bit n) {
    bool is_synchronous;
end:
    do
    :: d_step { /* PROPOSE */
        committed < ENTRIES -> committed++; mode[committed] = mode[committed - 1] }
    :: d_step { /* ENTER: the marker is in this node's target before the entry is in the log. */
        committed < ENTRIES && mode[committed] == 0 ->
        markers = markers | (IS_RIGHT_TARGET(n) -> BIT(n) : 0);
        committed++; mode[committed] = 1 + n }
    :: d_step { /* LEAVE */
        committed < ENTRIES && mode[committed] != 0 -> committed++; mode[committed] = 0 }
    :: d_step { /* APPLY: reads, events and exports may show the entry from now on. */
        applied[n] < committed && (!IS_GATED(n) || IS_RELEASED(n) || applied[1 - n] > applied[n]) ->
        is_synchronous = mode[applied[n]] != 0;
        if
        :: is_synchronous && IS_RIGHT_TARGET(mode[applied[n]] - 1) -> promised = MAX(promised, applied[n] + 1)
        :: else
        fi;
#ifndef NO_FRESH_START
        durable[n] = (is_synchronous -> durable[n] : 0);
#endif
        applied[n]++;
        revealed = MAX(revealed, applied[n]);
        /* ACKNOWLEDGE: two ledgers never both do. Only the asynchronous mode needs clocks for that. */
#ifdef CLOCKS_STOP
        assert(!(is_synchronous && IS_RIGHT_TARGET(mode[applied[n] - 1] - 1) && open_count && applied[n] > inherited));
#else
        assert(!(lease_left[n] > 0 && open_count && applied[n] > inherited));
#endif
        is_synchronous = false;
        check() }
    od
}

/* A thread that ships one entry after another, in any order, as several requests in flight would. */
proctype Shipper(bit n) {
    byte entry, token;
end:
    do
    :: atomic {
        committed > 0 ->
        select(entry : 1 .. ENTRIES);
        entry = (entry > committed -> committed : entry);
        token = mode[applied[n]] }
#ifdef NO_LOOK_AFTER_STORE
        successor == 0;
#endif
        if
        :: d_step { /* STORE */
            stored = stored | (IS_RIGHT_TARGET(n) -> BIT(entry) : 0) }
            if
            :: d_step { /* LOOK */
#ifndef NO_LOOK_AFTER_STORE
                (successor == 0 || !IS_RIGHT_TARGET(n)) &&
#endif
                SEES_MARKER(n) && token != 0 && token == mode[applied[n]] -> durable[n] = durable[n] | BIT(entry);
#if !defined(CLOCKS_STOP) && !defined(NO_LOOK_AFTER_STORE)
                /* The same look renews the lease. The code counts it from the look's start, which is no later. */
                lease_left[n] = LEASE
#endif
                }
            :: skip /* The answer is lost, or the look shows a successor. */
            fi
        :: /* The request is refused, or times out. */
#ifdef NO_UNKNOWN
            durable[n] = durable[n] | BIT(entry)
#else
            skip
#endif
        fi;
        d_step { entry = 0; token = 0 }
    od
}

/* RENEW: a lease runs from the moment at which the look began. */
proctype Fence(bit n) {
end:
    do
    :: d_step { IS_RIGHT_TARGET(n) && successor == 0 -> look_age[n] = 1 }
        d_step {
#ifdef NO_LEASE_FROM_START
            lease_left[n] = LEASE;
#else
            lease_left[n] = LEASE + 1 - look_age[n];
#endif
            look_age[n] = 0 }
    od
}

proctype Clock() {
end:
    do
    :: d_step {
#ifndef CLOCKS_STOP
        lease_left[0] = (lease_left[0] > 0 -> lease_left[0] - 1 : 0);
        look_age[0] = (look_age[0] > 0 && look_age[0] <= LEASE -> look_age[0] + 1 : look_age[0]);
#endif
        wait_left = (wait_left > 0 -> wait_left - 1 : 0) }
    od
}

proctype Successor(byte id) {
    byte last;
#ifdef ARMING
    /* DECIDE: an armed standby creates the next arming record, which fails if a pause has come first. */
    if
    :: id == 1 ->
end_armed:
        !is_paused;
#ifdef NO_ARMING_RECORD
        is_decided = true
#else
end_decide:
        d_step { !is_paused -> is_decided = true }
#endif
    :: else
    fi;
#endif
#ifdef NO_LIST_AFTER_CLAIM
    d_step { list_log(last); skip }
#endif
end_claim:
    d_step { /* CLAIM */
#ifndef NO_SINGLE_CLAIM
        successor == 0 ->
#endif
        successor = id; wait_left = LEASE }
#ifndef NO_LIST_AFTER_CLAIM
    d_step { /* LIST */
        list_log(last); skip }
#endif
#ifndef NO_LEASE_WAIT
end_wait:
    wait_left == 0; /* WAIT */
#endif
    d_step { /* OPEN */
#if defined(NO_MODE_CHECK)
        keeps_lineage = markers != 0;
#elif defined(NO_MARKER_CHECK)
        keeps_lineage = mode[last] != 0;
#else
        keeps_lineage = mode[last] != 0 && (markers & BIT(mode[last] - 1));
#endif
        inherited = last; open_count++;
        check() }
}

/* PAUSE: an operator who is not told of a decision relies on there being none. */
proctype Operator() {
end:
    d_step { !is_decided -> is_paused = true }
    assert(!is_decided)
}

init {
    atomic {
        run Node(0); run Clock(); run Successor(1);
#if defined(ARMING)
        run Shipper(0); run Successor(2); run Operator(); run Fence(0);
#elif defined(MOVED)
        has_other_target = true; mode[0] = 2;
        run Node(1); run Shipper(1);
#elif defined(CLOCKS_STOP)
        if
        :: has_other_target = true
        :: skip
        fi;
        run Shipper(0); run Node(1); run Shipper(1);
#else
        run Shipper(0); run Node(1); run Fence(0);
#endif
    }
}
