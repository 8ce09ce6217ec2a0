# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, auto_pickle=False
"""Writes and scans the JSON of the HTTP API: timestamps, the views of transfers, and the keys of a request's body.

The Python code that each function names is its specification.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.unicode cimport PyUnicode_AsUTF8AndSize, PyUnicode_DecodeASCII
from libc.stdint cimport uint32_t, uint64_t
from libc.string cimport memcmp, memcpy, strlen

cdef extern from *:
    const uint32_t RAFTPAY_SOURCE

SOURCE_CRC = RAFTPAY_SOURCE

cdef enum:
    TIMESTAMP_BYTES = 30
    # A transfer whose JSON is longer than this is left to Python.
    OUTPUT_BYTES_MAX = 4096
    # `may_repeat_keys` gives up beyond these limits on the keys of all open objects, and on their nesting.
    KEYS_MAX = 128
    DEPTH_MAX = 16


cdef inline void _put_digits(char *to, int count, uint64_t number) noexcept:
    while count:
        count -= 1
        to[count] = <char>(48 + number % 10)
        number //= 10


cdef void _put_timestamp(char *to, uint64_t time_ns) noexcept:
    cdef uint64_t seconds = time_ns // 1000000000U
    # Days are counted from 1 March of the year 0, so that a leap day is the last day of its year. The calendar repeats
    # after 400 years, which have 146,097 days, and from March on any five months have 153 days.
    cdef uint64_t days = seconds // 86400 + 719468
    cdef uint64_t century = (4 * days + 3) // 146097
    days -= 146097 * century // 4
    cdef uint64_t year = (4 * days + 3) // 1461
    days -= 1461 * year // 4
    cdef uint64_t month = (5 * days + 2) // 153
    memcpy(to, <const char *>b"0000-00-00T00:00:00.000000000Z", TIMESTAMP_BYTES)
    _put_digits(to, 4, 100 * century + year + (month >= 10))
    _put_digits(to + 5, 2, (month + 2) % 12 + 1)
    _put_digits(to + 8, 2, days - (153 * month + 2) // 5 + 1)
    _put_digits(to + 11, 2, seconds // 3600 % 24)
    _put_digits(to + 14, 2, seconds // 60 % 60)
    _put_digits(to + 17, 2, seconds % 60)
    _put_digits(to + 20, 9, time_ns % 1000000000U)


def timestamp_of(uint64_t time_ns):
    """Format a time of the ledger, which is never negative, like `timestamp_of` in times.py."""
    cdef char[TIMESTAMP_BYTES] text
    _put_timestamp(text, time_ns)
    return PyUnicode_DecodeASCII(text, TIMESTAMP_BYTES, NULL)


cdef struct Output:
    # The size of all that was put. If it exceeds OUTPUT_BYTES_MAX, `data` is incomplete.
    size_t size
    char[OUTPUT_BYTES_MAX] data


cdef inline void _put(Output *out, const char *data, size_t size) noexcept:
    if out.size + size <= <size_t>OUTPUT_BYTES_MAX:
        memcpy(out.data + out.size, data, size)
    out.size += size


cdef inline void _put_literal(Output *out, const char *text) noexcept:
    _put(out, text, strlen(text))


cdef inline void _put_number(Output *out, const char *before, uint64_t number) noexcept:
    cdef char[20] digits
    cdef int count = 1
    cdef uint64_t rest = number
    while rest >= 10:
        count, rest = count + 1, rest // 10
    _put_digits(digits, count, number)
    _put_literal(out, before)
    _put(out, digits, count)


@cython.final
cdef class TransferEncoder:
    """Encodes a TransferRecord as the JSON of its TransferView (app/views.py), without building the view.

    It leaves to `in_python` each record that has one of the flags `of_holds`, or any optional field but `refunded`.
    `encode` encodes any value as JSON, and `names_of` gives the names of flags.
    """

    cdef object in_python, encode, names_of, decimals_of
    cdef uint64_t of_holds

    def __init__(self, in_python, *, encode, names_of, decimals_of, uint64_t of_holds):
        self.in_python, self.encode, self.names_of, self.decimals_of = in_python, encode, names_of, decimals_of
        self.of_holds = of_holds

    def json_of(self, record, units):
        cdef Output out
        cdef char[TIMESTAMP_BYTES] time
        cdef uint64_t flags = record.flags
        if flags & self.of_holds or record.value_date or record.expires_at:
            return self.in_python(record, units)
        if record.captured is not None or record.remaining is not None:
            return self.in_python(record, units)
        out.size = 0
        self._put_text(&out, b'{"id":', record.id)
        self._put_text(&out, b',"debit_account":', record.debit_account)
        self._put_text(&out, b',"credit_account":', record.credit_account)
        _put_number(&out, b',"amount":"', record.amount)
        self._put_text(&out, b'","currency":', record.currency)
        _put_number(&out, b',"decimals":', self.decimals_of(record.currency, units))
        if flags:
            self._put_value(&out, b',"flags":', self.names_of(flags))
        else:
            _put_literal(&out, b',"flags":[]')
        _put_number(&out, b',"code":', record.code)
        self._put_text(&out, b',"reference":', record.reference)
        if record.metadata:
            self._put_value(&out, b',"metadata":', record.metadata)
        else:
            _put_literal(&out, b',"metadata":{}')
        self._put_text(&out, b',"target_id":', record.target_id)
        self._put_text(&out, b',"transaction_id":', record.transaction_id)
        _put_number(&out, b',"timeout_s":', record.timeout_s)
        self._put_text(&out, b',"pending_status":', record.pending_status)
        self._put_text(&out, b',"by":', record.by)
        _put_literal(&out, b',"time":"')
        _put_timestamp(time, record.timestamp)
        _put(&out, time, TIMESTAMP_BYTES)
        if record.refunded is not None:
            _put_number(&out, b'","refunded":"', record.refunded)
        _put_literal(&out, b'"}')
        if out.size > <size_t>OUTPUT_BYTES_MAX:
            return self.in_python(record, units)
        return PyBytes_FromStringAndSize(out.data, out.size)

    cdef inline int _put_text(self, Output *out, const char *before, text) except -1:
        cdef Py_ssize_t size, at
        cdef const char *data = PyUnicode_AsUTF8AndSize(text, &size)
        for at in range(size):
            if <unsigned char>data[at] < 32 or data[at] == c'"' or data[at] == c'\\':
                return self._put_value(out, before, text)
        _put_literal(out, before)
        _put_literal(out, b'"')
        _put(out, data, size)
        _put_literal(out, b'"')
        return 0

    cdef int _put_value(self, Output *out, const char *before, value) except -1:
        cdef bytes encoded = self.encode(value)
        _put_literal(out, before)
        _put(out, encoded, len(encoded))
        return 0


def may_repeat_keys(bytes data not None):
    """Return False if no object in this valid JSON has a key twice, and True if one does or may.

    gateway/request_parser.py then runs its full check. A key with an escape sequence counts as a possible repeat.
    """
    cdef const char *text = PyBytes_AS_STRING(data)
    cdef Py_ssize_t size = len(data), at = 0, start = 0, length = 0
    # These are the keys of all open objects, outermost first. Those of each object begin at its entry in `firsts`.
    cdef Py_ssize_t[KEYS_MAX] starts, lengths
    cdef int[DEPTH_MAX] firsts
    cdef int count = 0, depth = 0, other
    cdef bint has_escape = False
    while at < size:
        if text[at] == c'"':
            at += 1
            start, has_escape = at, False
            while at < size and text[at] != c'"':
                if text[at] == c'\\':
                    at, has_escape = at + 1, True
                at += 1
            length = at - start
        elif text[at] == c':':
            if has_escape or count == KEYS_MAX or not depth:
                return True
            for other in range(firsts[depth - 1], count):
                if lengths[other] == length and not memcmp(text + starts[other], text + start, length):
                    return True
            starts[count], lengths[count] = start, length
            count += 1
        elif text[at] == c'{':
            if depth == DEPTH_MAX:
                return True
            firsts[depth] = count
            depth += 1
        elif text[at] == c'}' and depth:
            depth -= 1
            count = firsts[depth]
        at += 1
    return False
