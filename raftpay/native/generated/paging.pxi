# hatch_build.py generates this file from constants.toml and the Python code. Do not edit it.

# ledger/types.py
cdef enum: CODE_MAX = 65535

# ledger/days.py
cdef enum: DAY_MAX = 65535

# ledger/flags.py
cdef enum: PENDING = 2
cdef enum: POST = 4
cdef enum: VOID = 8
cdef enum: KEEP_REST = 4096
cdef enum: ADJUST = 8192
cdef enum: NOTE = 16384
cdef enum: EXPIRY = 32768
cdef enum: ENDING = 32780
cdef enum: TARGETED = 33292
cdef enum: FROZEN = 32
cdef enum: CLOSED = 64

# ledger/row.py
cdef enum: ID = 0
cdef enum: DEBIT = 1
cdef enum: CREDIT = 2
cdef enum: AMOUNT = 3
cdef enum: TIMESTAMP = 4
cdef enum: CODE = 5
cdef enum: FLAGS = 6
cdef enum: LINK = 8
cdef enum: TARGET_ID = 9
cdef enum: TARGET_AMOUNT = 10
cdef enum: TIMEOUT_S = 11
cdef enum: CALLER = 12
cdef enum: METADATA = 13
cdef enum: VALUE_DATE = 15
cdef enum: HOLD_TOTAL = 16
cdef enum: EXPIRES_AT = 17

# ledger/tables/account_histories.py
cdef enum: CHECKPOINT_ROWS = 32

# ledger/tables/holds.py
cdef enum: NANOSECONDS = 1000000000
cdef enum: OPEN = 0
cdef enum: POSTED = 1
cdef enum: VOIDED = 2
cdef enum: EXPIRED = 3

# history/reply_encoding.py
cdef enum: CURRENCY = 4
cdef enum: STATUS = 5
cdef enum: CAPTURED = 6
cdef enum: REMAINING = 7
cdef enum: REFUNDED = 8

# history/index/pages.py
cdef enum: PAGE_BYTES = 4096
cdef enum: CONTENT_BYTES = 4092

# history/index/runs.py
cdef enum: PAGE_ENTRIES = 341
cdef enum: OFFSETS_START = 2728

# history/index/account_index.py
cdef enum: SEGMENT_BITS = 32

# history/index/key_loops.py
cdef enum: UUID_LENGTH = 36
cdef enum: UUID_VERSION_PLACE = 14

# history/index/lookup_format.py
cdef enum: HEAD_STRIDE = 512
cdef enum: UUID_BYTES = 16

# history/index/lookup_records.py
cdef enum: BLOCK_BYTES = 512

# history/index/bloom_filter.py
cdef enum: FILTER_BYTES = 64
cdef enum: FILTER_WORDS = 15
cdef enum: FILTER_BLOCKS_PER_PAGE = 63
cdef enum: FILTER_BITS_PER_KEY = 8
cdef uint64 ODD = 0x9e3779b97f4a7c15
