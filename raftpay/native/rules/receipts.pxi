# Encodes the Receipt of ledger/results.py in the same bytes as msgspec. Part of applying.pyx.

cdef enum:
    # Each leg adds its own entry to a receipt, and the balances of up to two accounts.
    RECEIPT_LEG_BYTES_MAX = 1 + 3 * (2 + ID_LENGTH_MAX) + 9 + 2 * (1 + 2 + ID_LENGTH_MAX + 4 * 9)
    RECEIPT_BYTES_MAX = 32 + LEGS_MAX * RECEIPT_LEG_BYTES_MAX


cdef inline char *_put_number(char *to, uint64 number) noexcept:
    cdef int power, place
    if number < 0x80:
        to[0] = <char>number
        return to + 1
    # The number takes 2 ** power bytes.
    if number >> 8 == 0:
        power = 0
    elif number >> 16 == 0:
        power = 1
    elif number >> 32 == 0:
        power = 2
    else:
        power = 3
    to[0] = <char>(0xCC + power)
    for place in range(1 << power, 0, -1):
        to[place] = <char>number
        number >>= 8
    return to + 1 + (1 << power)


cdef inline char *_put_id(char *to, Slice id_) except NULL:
    assert 0 < id_.size <= ID_LENGTH_MAX
    to = _put_head(to, id_.size, 0xA0 if id_.size < 32 else 0xD9)
    memcpy(to, id_.at, id_.size)
    return to + id_.size


cdef inline char *_put_array(char *to, Py_ssize_t size) except NULL:
    return _put_head(to, size, 0x90 if size < 16 else 0xDC)


cdef bytes _refusal(char *start, int result, Py_ssize_t index, bint is_of_condition):
    """Encode the receipt of a transaction that was refused because of the leg or condition at `index`."""
    cdef char *to = _put_number(_put_array(_put_array(_put_number(_put_array(start, 6), 0), 0), 0), result)
    to[0] = <char>0xC0
    to = _put_number(to + is_of_condition, index)
    to[0] = <char>0xC0
    return start[: to + (not is_of_condition) - start]


cdef bytes _receipt(char *start, TypedRows block, Py_ssize_t first, TextColumn names, Balances *of):
    """Encode the receipt of a transaction whose legs are the block's rows from offset `first` on.

    `start` is a buffer of RECEIPT_BYTES_MAX bytes, and `names` holds the ids of all accounts.
    """
    cdef int32_t touched[2 * LEGS_MAX]
    cdef int32_t account
    cdef Py_ssize_t place, side, known, count = 0, legs = 0
    for place in range(first, block.count()):
        legs += not _is_successor(block.flags.data.as_ushorts[place])
    assert 0 < legs <= LEGS_MAX
    cdef char *to = _put_number(_put_array(start, 6), block.timestamps.data.as_longlongs[first])
    to = _put_array(to, legs)
    for place in range(first, block.count()):
        if _is_successor(block.flags.data.as_ushorts[place]):
            continue
        to = _put_id(_put_array(to, 4), block.ids.slice(place))
        for side in range(2):
            account = block.credits.data.as_ints[place] if side else block.debits.data.as_ints[place]
            to = _put_id(to, names.slice(account))
            touched[count], known = account, 0
            while touched[known] != account:
                known += 1
            count += known == count
        to = _put_number(to, block.amounts.data.as_longlongs[place])
    to = _put_array(to, count)
    for place in range(count):
        account = touched[place]
        to = _put_id(_put_array(to, 5), names.slice(account))
        to = _put_number(_put_number(to, of.debits_pending[account]), of.debits_posted[account])
        to = _put_number(_put_number(to, of.credits_pending[account]), of.credits_posted[account])
    # A successful transaction has the reason 0, and nil for the failed leg and condition.
    to[0], to[1], to[2] = 0, <char>0xC0, <char>0xC0
    return start[: to + 3 - start]
