# Reads multibulk commands that are complete and in canonical form. Whatever a function here does
# not accept is left to `_parser.py`, so none of them reports errors.

cdef struct Input:
    const uint8_t* at
    const uint8_t* end

cdef struct Argument:
    const uint8_t* data
    size_t size

cdef enum:
    LENGTH_DIGITS_MAX = 8
    # As in `_commands/_direct.py`, or fewer.
    TIME_DIGITS_MAX = 15
    DELTA_DIGITS_MAX = 18


cdef inline bint read_line_end(Input* source) noexcept:
    if source.end - source.at < 2 or source.at[0] != c'\r' or source.at[1] != c'\n':
        return False
    source.at += 2
    return True


cdef inline bint read_length(Input* source, uint8_t marker, size_t* length) noexcept:
    """Read a line such as `$12`."""
    cdef size_t number = 0
    cdef int digits = 0
    if source.at == source.end or source.at[0] != marker:
        return False
    source.at += 1
    while source.at != source.end and c'0' <= source.at[0] <= c'9':
        if digits == LENGTH_DIGITS_MAX or (digits and number == 0):
            return False
        number = 10 * number + (source.at[0] - c'0')
        digits += 1
        source.at += 1
    length[0] = number
    return digits and read_line_end(source)


cdef inline bint read_argument(Input* source, Argument* argument) noexcept:
    if not read_length(source, c'$', &argument.size):
        return False
    if argument.size > <size_t>(source.end - source.at):
        return False
    argument.data = source.at
    source.at += argument.size
    return read_line_end(source)


cdef inline bint is_plain_key(Argument key) noexcept:
    """Return whether a key certainly needs no escape in any database; see `_databases.py`."""
    cdef size_t position
    cdef uint8_t bits = 0
    if key.size > 3 and key.data[0] == c'@' and key.data[1] == c'd' and key.data[2] == c'b':
        return False
    for position in range(key.size):
        bits |= key.data[position]
    return bits < 0x80 or is_text_without_escape(key.data, key.data + key.size)


cdef bint is_text_without_escape(const uint8_t* at, const uint8_t* end) noexcept:
    """Return whether the bytes are valid UTF-8 without U+241B."""
    cdef uint32_t point, point_min
    cdef int following
    while at != end:
        point = at[0]
        at += 1
        if point < 0x80:
            continue
        if not 0xC0 <= point < 0xF8:
            return False
        following = 1 if point < 0xE0 else 2 if point < 0xF0 else 3
        point_min = 0x80 if following == 1 else 0x800 if following == 2 else 0x10000
        point &= 0x3F >> following
        for _ in range(following):
            if at == end or at[0] & 0xC0 != 0x80:
                return False
            point = point << 6 | at[0] & 0x3F
            at += 1
        if not point_min <= point <= 0x10FFFF or 0xD800 <= point <= 0xDFFF or point == 0x241B:
            return False
    return True


cdef inline bint is_word(Argument argument, const char* word) noexcept:
    """Compare with a word of capital letters, whatever the case."""
    cdef size_t position
    for position in range(argument.size):
        if not word[position] or argument.data[position] & 0xDF != <uint8_t>word[position]:
            return False
    return not word[argument.size]


cdef int64_t positive(const uint8_t* data, size_t size, size_t digits_max) noexcept:
    """Return a decimal without sign and leading zeros; 0 for anything else."""
    cdef int64_t number = 0
    cdef size_t position
    if size == 0 or size > digits_max or data[0] == c'0':
        return 0
    for position in range(size):
        if not c'0' <= data[position] <= c'9':
            return 0
        number = 10 * number + (data[position] - c'0')
    return number


cdef inline int64_t milliseconds(Argument amount, int64_t unit_ms) noexcept:
    """Return a time in milliseconds; 0 if the amount is not plainly valid."""
    return positive(amount.data, amount.size, TIME_DIGITS_MAX) * unit_ms


cdef inline int64_t lifetime(Argument unit, Argument amount) noexcept:
    """Return the milliseconds of `EX n` or `PX n`; 0 for anything else."""
    if is_word(unit, "EX"):
        return milliseconds(amount, 1000)
    return milliseconds(amount, 1) if is_word(unit, "PX") else 0


cdef inline bint parse_delta(Argument text, int64_t* delta) noexcept:
    if text.size and text.data[0] == c'-':
        delta[0] = -positive(text.data + 1, text.size - 1, DELTA_DIGITS_MAX)
    else:
        delta[0] = positive(text.data, text.size, DELTA_DIGITS_MAX)
    return delta[0] != 0 or (text.size == 1 and text.data[0] == c'0')
