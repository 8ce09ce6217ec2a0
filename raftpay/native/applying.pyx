# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True
"""The ledger's compiled fast path. It applies transfers and transactions straight from the bytes of a log entry to the
columns of the open block.

The Python code in ledger/ is the specification, and both work on the same tables. So any rare case (a malformed
transfer, an import, an overflow, a hold that is only on disk) is handed to Python with its linked chain, and the batch
then continues here. tests/ledger/both_ways.py compares the two implementations.

    tables/columns.pxi            TextColumn, a compact replacement for a list of str
    tables/ids_and_deadlines.pxi  IdRows and Deadlines, which replace a dict and a heap
    commands/events.pxi           parses a transfer
    commands/metadata.pxi         encodes metadata as it is stored
    commands/log_entries.pxi      TransferCommand, which parses a log entry
    tables/accounts.pxi           the ids and currencies of the accounts, and their old values for views
    rules/openings.pxi            AccountBatch, which opens accounts, like ledger/rules/accounts.py
    tables/histories.pxi          RowLists, which has each account's rows in memory
    tables/rows.pxi               adds rows and rolls them back, like ledger/tables/ledger_tables.py
    rules/receipts.pxi            encodes the receipt of a transaction
    rules/checks.pxi              the checks that need only a row and the balances
    rules/rights.pxi              Rights: what a caller may see and do, like ledger/rules/permissions.py
    rules/transfers.pxi           TransferRules, which applies one transfer, like ledger/rules/transfers.py
    rules/batches.pxi             CommandApplier, which applies commands, chains and transactions
    rules/screening.pxi           Screening, which spares most limited writes the leader's checks in Python

All memory belongs to Python objects (bytearray, array), which check every allocation and free themselves. Row numbers
and times have 64 bits.
"""

cimport cython
from cpython.array cimport array, clone, resize, resize_smart
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_GET_SIZE, PyByteArray_Resize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.ref cimport PyObject
from libc.stdint cimport int8_t, int32_t, uint8_t, uint16_t, uint32_t
from libc.string cimport memchr, memcmp, memcpy, memmove, memset, strlen

ctypedef long long int64
ctypedef unsigned long long uint64

from raftpay.native.cells cimport (
    ROW_SHARDS, IdRows, InternedTexts, Names, Slice, TextColumn, are_ascii as _is_ascii, grow as _grow, hash_of,
    hint as prefetch, is_same as _is_same, length_of as _length_of, make_room, reserve as _reserve, search, set_size,
    shorten as _shorten, slice_of as _slice_of, word_at as _word,
)

cdef extern from *:
    """
    #define raftpay_end_of(column) (((arrayobject *)(column))->data.as_longlongs + Py_SIZE(column))
    """
    # Sums of balances can exceed 64 bits.
    ctypedef long long wide "__int128"
    ctypedef unsigned long long uint128 "unsigned __int128"
    uint64 swapped "__builtin_bswap64" (uint64 number) noexcept

cdef extern from "Python.h":
    # Returns the end address of a 64-bit array. It takes no reference, because that would write to memory.
    const void *end_of "raftpay_end_of" (PyObject *column) noexcept
    Py_ssize_t Py_SIZE(object thing)
    bint PyUnicode_IS_ASCII(str text)
    Py_ssize_t PyUnicode_GET_LENGTH(str text)
    const char *PyUnicode_1BYTE_DATA(str text)

include "generated/applying.pxi"

cdef enum:
    DETAILS_BYTES_MAX = 64 + 2 * ID_LENGTH_MAX + CONDITIONS_MAX * (64 + 2 * ID_LENGTH_MAX)
    LOOKUPS_PER_PROGRESS = 512
    # Memory is prefetched this many transfers ahead.
    AHEAD = 12
    STEP = 6
    # Each column of the open block gets this much extra capacity, to avoid cache conflicts (see TypedRows.reserve).
    SPARE_CELLS = 40
    # A binary search first tries the items within this distance of an interpolated guess.
    NEAR = 8
    NO_AMOUNT = -1
    # These stand in for an account number when the account does not exist, or when its id is empty.
    UNKNOWN = -1
    UNNAMED = -2
    # A transfer with one of these flags closes the credited account or depends on its balance.
    USES_CREDIT = CLOSING_CREDIT | BALANCING_CREDIT

cdef int64 PAYLOAD_BYTES_MAX = 0xFFFFFFFF

include "tables/columns.pxi"
include "tables/ids_and_deadlines.pxi"
include "commands/events.pxi"
include "commands/metadata.pxi"
include "commands/log_entries.pxi"
include "tables/accounts.pxi"
include "rules/openings.pxi"
include "tables/histories.pxi"
include "tables/rows.pxi"
include "rules/receipts.pxi"
include "rules/checks.pxi"
include "rules/rights.pxi"
include "rules/transfers.pxi"
include "rules/batches.pxi"
include "rules/screening.pxi"
