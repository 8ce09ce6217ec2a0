# Reads lookup files (history/index/lookup_reader.py). Part of paging.pyx.
# No number in a file is trusted, whatever its crc: all bytes come through Cache.copy, which checks their bounds.

cdef extern from *:
    """
    #include <sys/uio.h>
    #include <unistd.h>
    #ifdef __linux__
    #include <sys/syscall.h>
    #endif

    /* As read_cached in sealing_index.pxi. */
    static inline int read_page(int descriptor, char *to, long long number) {
    #ifdef SYS_preadv2
        struct iovec part = {to, 4096};
        return syscall(SYS_preadv2, descriptor, &part, 1, number * 4096, 0L, 8) == 4096;
    #else
        return 0;
    #endif
    }
    """
    bint read_page(int descriptor, char *to, int64 number) noexcept

cdef object crc32c
from crc32c import crc32c

cdef enum:
    PAGE_BYTES = 4096
    CONTENT_BYTES = 4092
    HEAD_STRIDE = 512
    CACHED_PAGES = 16
    # A row's cells are the columns of ledger/row.py and eight balances.
    CELLS_MAX = 40
    ROW_BYTES_MAX = 8 * CELLS_MAX
    # This sanity limit is far above the size of any valid text or directory index.
    PIECE_BYTES_MAX = 1 << 20

cdef struct Section:
    int64 start, size

cdef struct Column:
    bint is_text
    Section texts, ends
    int64 offset, width, least

cdef struct Span:
    int64 first, end

cdef int64 _opened = 0


@cython.final
cdef class File:
    """The layout of an open lookup file. LookupFile.compiled builds it.

    `descriptor` is -1 if only `pages` can read the file. `serial` identifies the file in the page cache. The file has
    `count` rows from number `first` on, each with the `columns` columns of ledger/row.py.
    """

    cdef public int descriptor
    cdef object pages
    cdef uint32_t first_crc
    cdef int64 serial, first, count, row_bytes, entry_bytes, columns
    cdef bint is_ascending, has_uuids
    cdef Column[CELLS_MAX] column
    cdef Section rows, accounts, account_heads, entry_starts, entries, caller_numbers
    # These two fields cache the directory index and the caller names, once they have been read.
    cdef bytes heads
    cdef dict callers

    def __cinit__(self, pages, header, list columns not None, list sections not None):
        global _opened
        _opened += 1
        self.serial, self.pages, self.first_crc, self.callers = _opened, pages, pages.first_crc, {}
        self.descriptor = -1 if pages.descriptor is None else pages.descriptor
        self.is_ascending, self.has_uuids = header.is_ascending, header.has_uuids
        self.first, self.count = header.manifest.rows.first, header.manifest.rows.count
        self.check(0 <= header.row_bytes <= ROW_BYTES_MAX)
        self.row_bytes, self.columns = header.row_bytes, len(columns) - 8
        assert LATER + 8 <= len(columns) <= CELLS_MAX
        for at, described in enumerate(columns):
            self._describe(&self.column[<int>at], described)
        rows, accounts, heads, starts, entries, short_entries, callers = sections
        self.rows, self.accounts = self._section(rows), self._section(accounts)
        self.account_heads = self._section(heads)
        self.entry_starts, self.caller_numbers = self._section(starts), self._section(callers)
        self.entries, self.entry_bytes = self._section(entries if entries[1] else short_entries), 4 if entries[1] else 3

    cdef int _describe(self, Column *column, tuple described) except -1:
        column.is_text = len(described) == 4
        if column.is_text:
            column.texts, column.ends = self._section(described[:2]), self._section(described[2:])
            return 0
        offset, width, least = described
        self.check(0 <= width <= 8 and 0 <= offset <= self.row_bytes - width and least <= INT64_MAX)
        column.offset, column.width, column.least = offset, width, least
        return 0

    cdef Section _section(self, described) except *:
        start, size = described
        self.check(not (start | size) >> 48)
        return Section(start, size)

    cdef inline int check(self, bint is_sound) except -1:
        if not is_sound:
            raise self.pages.damage()
        return 0


@cython.final
cdef class Cache:
    """A small cache of recently read file pages, all with verified checksums."""

    cdef bytearray _memory
    cdef list _contents
    cdef int64[CACHED_PAGES] _serials, _numbers
    cdef unsigned int _newest

    def __cinit__(self):
        self._memory = bytearray(CACHED_PAGES * PAGE_BYTES)
        self._contents = [memoryview(self._memory)[at * PAGE_BYTES :][:CONTENT_BYTES] for at in range(CACHED_PAGES)]

    cdef const char *_page(self, File file, int64 number) except NULL:
        cdef unsigned int age, slot
        cdef uint32_t crc
        for age in range(CACHED_PAGES):
            slot = (self._newest - age) % CACHED_PAGES
            if self._numbers[slot] == number and self._serials[slot] == file.serial:
                return PyByteArray_AS_STRING(self._memory) + slot * PAGE_BYTES
        slot = self._newest = (self._newest + 1) % CACHED_PAGES
        cdef char *page = PyByteArray_AS_STRING(self._memory) + slot * PAGE_BYTES
        self._serials[slot] = 0
        cdef bint is_read = file.descriptor >= 0 and read_page(file.descriptor, page, number)
        memcpy(&crc, page + CONTENT_BYTES, 4)
        if not is_read or <uint32_t>crc32c(self._contents[slot], <uint32_t>(file.first_crc + number)) != crc:
            # Fall back to Python, which knows whether this read may block, and which error to raise.
            self._contents[slot][:] = file.pages.pages(number)
        self._serials[slot], self._numbers[slot] = file.serial, number
        return page

    cdef int copy(self, File file, Section section, int64 offset, int64 size, void *to) except -1:
        cdef int64 done = 0, at, part
        file.check(0 <= offset and 0 <= size <= section.size - offset)
        while done < size:
            at = section.start + offset + done
            part = min(size - done, CONTENT_BYTES - at % CONTENT_BYTES)
            memcpy(<char *>to + done, self._page(file, at // CONTENT_BYTES) + at % CONTENT_BYTES, part)
            done += part
        return 0

    cdef bytes piece(self, File file, Section section, Span span):
        file.check(0 <= span.end - span.first <= PIECE_BYTES_MAX)
        cdef bytes found = PyBytes_FromStringAndSize(NULL, span.end - span.first)
        self.copy(file, section, span.first, len(found), PyBytes_AS_STRING(found))
        return found

    cdef int64 number(self, File file, Section section, int64 place, int64 width) except -1:
        cdef uint32_t found = 0
        file.check(width <= 4)
        self.copy(file, section, place * width, width, &found)
        return found

    cdef int64 place(self, File file, int64 entry) except -1:
        cdef int64 found = self.number(file, file.entries, entry, file.entry_bytes) >> 1
        file.check(found < file.count)
        return found

    cdef int cells(self, File file, int64 place, int64 *to) except -1:
        """Read the numeric columns and balances of a row into `to`, with 0 for each text column."""
        cdef char[ROW_BYTES_MAX + 8] row
        cdef uint64 word
        cdef int at
        self.copy(file, file.rows, place * file.row_bytes, file.row_bytes, row)
        for at in range(file.columns + 8):
            memcpy(&word, row + file.column[at].offset, 8)
            if file.column[at].width < 8:
                word &= (1ULL << 8 * file.column[at].width) - 1
            to[at] = <int64>(word + <uint64>file.column[at].least)
        return 0

    cdef Span text(self, File file, int column, int64 place) except *:
        """Return the byte range of a row's text within the texts of its column."""
        cdef Section ends = file.column[column].ends
        if not ends.size:
            return Span(0, 0)
        return Span(self.number(file, ends, place - 1, 4) if place else 0, self.number(file, ends, place, 4))

    cdef Span entries(self, File file, int64 account, int64 first, int64 last) except *:
        """Return the range of the account's index entries whose rows are in [first, last)."""
        cdef int64 at = self._place_of_account(file, account)
        if at == 0:
            return Span(0, 0)
        cdef Section starts = file.entry_starts
        cdef Span span = Span(self.number(file, starts, at - 1, 4), self.number(file, starts, at, 4))
        if first > file.first:
            span.first = self._first_from(file, span, first - file.first)
        if last < file.first + file.count:
            span.end = self._first_from(file, span, last - file.first)
        return span

    cdef int64 _first_from(self, File file, Span span, int64 place) except -1:
        cdef int64 middle
        while span.first < span.end:
            middle = (span.first + span.end) // 2
            if self.place(file, middle) < place:
                span.first = middle + 1
            else:
                span.end = middle
        return span.first

    cdef int64 _place_of_account(self, File file, int64 account) except -1:
        """Return the account's position in the file's directory, counted from 1, or 0 if it is not there."""
        if file.heads is None:
            file.heads = self.piece(file, file.account_heads, Span(0, file.account_heads.size))
        cdef int64 low = 0, high = len(file.heads) // 4, middle, found
        cdef uint32_t head
        while low < high:
            middle = (low + high) // 2
            memcpy(&head, PyBytes_AS_STRING(file.heads) + 4 * middle, 4)
            low, high = (middle + 1, high) if head <= account else (low, middle)
        low, high = max(0, low - 1) * HEAD_STRIDE, min(low * HEAD_STRIDE, file.accounts.size // 4)
        while low < high:
            middle = (low + high) // 2
            found = self.number(file, file.accounts, middle, 4)
            if found == account:
                return middle + 1
            low, high = (middle + 1, high) if found < account else (low, middle)
        return 0
