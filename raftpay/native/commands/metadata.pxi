# Converts metadata from msgpack to the stored JSON text that ledger/fields.py defines. Part of applying.pyx.

cdef struct Pair:
    Slice key, value


cdef inline int _compare(Slice one, Slice other) noexcept:
    """Compare two texts bytewise, which for UTF-8 gives the same order as comparing their characters."""
    if one.size and other.size and one.at[0] != other.at[0]:
        return <uint8_t>one.at[0] - <uint8_t>other.at[0]
    return memcmp(one.at, other.at, min(one.size, other.size)) or (one.size > other.size) - (one.size < other.size)


cdef int _add_pairs(Pair *pairs, int count, const uint8_t *payload, Extent metadata) noexcept:
    """Merge valid metadata into the sorted `pairs`, where a later value wins. Return the new number of pairs."""
    cdef Parser parser = Parser(payload, metadata.start, metadata.start + metadata.size, False)
    cdef Pair pair
    cdef int place
    if not metadata.size:
        return count
    for _ in range(_read_map(&parser)):
        pair.key = _slice(payload, _read_text(&parser))
        pair.value = _slice(payload, _read_text(&parser))
        place = count
        while place and _compare(pairs[place - 1].key, pair.key) >= 0:
            place -= 1
        if place == count or not _is_same(pairs[place].key, pair.key):
            if place < count:
                memmove(pairs + place + 1, pairs + place, (count - place) * sizeof(Pair))
            count += 1
        pairs[place] = pair
    return count


cdef inline bint _needs_no_escape(uint64 word) noexcept:
    """Return whether none of the eight bytes is a control character, a quotation mark or a backslash."""
    cdef uint64 ones = 0x0101010101010101ULL, quotes = word ^ 0x22 * ones, backslashes = word ^ 0x5C * ones
    # Subtracting sets the top bit of a byte that was smaller. Bytes whose own top bit is set do not count.
    return not ((word - 0x20 * ones) | (quotes - ones) | (backslashes - ones)) & ~word & 0x80 * ones


cdef inline char *_put_quoted(char *to, Slice text, char following) noexcept:
    """Write a JSON string and the character `following`. Return the end address, or NULL for a control character."""
    cdef Py_ssize_t place, plain = 0
    cdef char byte
    to[0] = c'"'
    while plain + 8 <= text.size and _needs_no_escape(_word(text.at + plain)):
        memcpy(to + 1 + plain, text.at + plain, 8)
        plain += 8
    to += 1 + plain
    for place in range(plain, text.size):
        byte = text.at[place]
        if <uint8_t>byte < 0x20:
            return NULL
        if byte == c'"' or byte == c'\\':
            to[0] = c'\\'
            to += 1
        to[0] = byte
        to += 1
    to[0], to[1] = c'"', following
    return to + 2


cdef Py_ssize_t _put_metadata(char *start, const uint8_t *payload, Extent shared, Extent own) noexcept:
    """Write the merged `shared` and `own` metadata as JSON, and return its size, or 0 to leave it to Python.

    Each map must be within its limits. The output needs at most three times their size.
    """
    cdef Pair pairs[2 * METADATA_PAIRS_MAX]
    cdef int place, count = _add_pairs(pairs, _add_pairs(pairs, 0, payload, shared), payload, own)
    cdef char *to = start + 1
    start[0] = c'{'
    for place in range(count):
        to = _put_quoted(to, pairs[place].key, c':')
        if to != NULL:
            to = _put_quoted(to, pairs[place].value, c',' if place + 1 < count else c'}')
        if to == NULL:
            return 0
    return to - start if count <= METADATA_PAIRS_MAX and to - start <= METADATA_BYTES_MAX else 0
