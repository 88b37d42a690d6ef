/* The value of a hash: the native form of `_packed_map.py`, which explains the rules.
 * Names and values point into the entry or into the command. */
#ifndef VAYLIX_PACKED_MAP_H
#define VAYLIX_PACKED_MAP_H

#include "command.h"

#define MAP_KIND 1
#define PAGE_FIELDS_MAX 128
#define INLINE_PAGES 32
/* A command takes time by the size of its hash. In the limits of a `Span` it counts like a returned
 * value that is this many times smaller. */
#define MAP_COST_DIVISOR 8

/* With `MAP_NO_MEMORY`, MemoryError is set. */
typedef enum { MAP_OK, MAP_MALFORMED, MAP_NO_MEMORY } MapStatus;

typedef struct {
    Slice name, value;
} MapField;

typedef struct {
    /* The stored form; without `data` for a new page. */
    Slice bytes;
    /* NULL until the page is decoded for an edit. */
    MapField *fields;
    uint32_t count, start;
} Page;

typedef struct {
    Page *pages;
    uint32_t count;
    /* The stored bytes around the decoded pages are those that `write_pages` would write. */
    bool keeps_layout;
    Page inline_pages[INLINE_PAGES];
} Map;

/* Sizes in the shortest encoding. */

static inline size_t length_size(size_t size) { return size <= 0xFF ? 2 : size <= 0xFFFF ? 3 : 5; }
static inline size_t count_size(uint64_t count) { return count < 16 ? 1 : count <= 0xFFFF ? 3 : 5; }
static inline size_t start_size(uint32_t start) { return start < 0x80 ? 1 : length_size(start); }
static inline size_t bin_size(size_t size) { return length_size(size) + size; }

static inline uint32_t crc_of(Slice name) { return vx_crc32(name.data, (uint32_t)name.size); }

/* Finds the pages of an entry or of NULL, with room for `spare` more. `close_map` must follow. */
static MapStatus open_map(Map *map, const vx_entry *entry, uint32_t spare) {
    Slice value = {entry ? (const uint8_t *)vx_value_of(entry) : NULL, entry ? entry->value_bytes : 0};
    bool is_paged = value.size && value.data[0] == 0x92;
    Reader reader = is_paged ? (Reader){value.data + 1, value.data + value.size} : (Reader){0};
    uint32_t count = 1;
    map->pages = map->inline_pages;
    map->count = 0;
    if (entry && entry->kind != MAP_KIND) return MAP_MALFORMED;
    if (is_paged && (!mp_array(&reader, &count) || count == 0 || count > value.size / 3))
        return MAP_MALFORMED;
    size_t capacity = (size_t)count + spare;
    if (capacity > INLINE_PAGES && !(map->pages = vx_allocate(capacity * sizeof(Page))))
        return MAP_NO_MEMORY;
    map->pages[0] = (Page){.bytes = value};
    map->keeps_layout = entry && is_paged == (count > 1);
    if (is_paged) {
        size_t shortest = 1 + 2 * count_size(count);
        for (Page *page = map->pages; page < map->pages + count; page++) {
            const uint8_t *marker = reader.at;
            uint64_t start;
            if (!mp_unsigned(&reader, &start) || start > UINT32_MAX) return MAP_MALFORMED;
            if (page == map->pages ? start != 0 : start <= page[-1].start) return MAP_MALFORMED;
            /* A signed integer can be as short as the unsigned one. */
            map->keeps_layout &= *marker < 0xD0;
            *page = (Page){.start = (uint32_t)start};
        }
        if (!mp_array_of(&reader, count)) return MAP_MALFORMED;
        for (Page *page = map->pages; page < map->pages + count; page++) {
            if (!mp_bytes(&reader, &page->bytes)) return MAP_MALFORMED;
            shortest += start_size(page->start) + bin_size(page->bytes.size);
        }
        if (reader.at != reader.end) return MAP_MALFORMED;
        map->keeps_layout &= shortest == value.size;
    }
    map->count = count;
    return MAP_OK;
}

static void close_map(Map *map) {
    for (uint32_t index = 0; index < map->count; index++)
        if (map->pages[index].fields) vx_free(map->pages[index].fields);
    if (map->pages != map->inline_pages) vx_free(map->pages);
}

static Page *page_of(const Map *map, Slice name) {
    uint32_t low = 0, end = map->count, crc = end > 1 ? crc_of(name) : 0;
    while (end - low > 1) {
        uint32_t middle = low + (end - low) / 2;
        if (map->pages[middle].start <= crc) low = middle;
        else end = middle;
    }
    return &map->pages[low];
}

/* Reads the header of a stored page; false if it is malformed. */
static inline bool open_page(const Page *page, Items *fields) {
    *fields = (Items){0};
    if (page->bytes.data == NULL) return true;
    fields->reader = (Reader){page->bytes.data, page->bytes.data + page->bytes.size};
    uint8_t type;
    if (!mp_byte(&fields->reader, &type)) return false;
    uint64_t count = type & 0x0F;
    size_t width = type == 0xDE ? 2 : type == 0xDF ? 4 : 0;
    if (width ? !mp_number(&fields->reader, width, &count) : (type & 0xF0) != 0x80) return false;
    fields->count = (uint32_t)count;
    return count > 0 && count <= page->bytes.size / 4 && count_size(count) == 1 + width;
}

static inline bool read_word(Reader *reader, Slice *word) {
    const uint8_t *start = reader->at;
    if (reader->end - start >= 2 && start[0] == 0xC4) {
        *word = (Slice){start + 2, start[1]};
        return mp_advance(reader, 2 + word->size);
    }
    return mp_bytes(reader, word) && (size_t)(word->data - start) == length_size(word->size);
}

/* Once this returns false, `is_page_end` tells whether the page was well-formed. */
static inline bool next_field(Items *fields, MapField *field) {
    return fields->count && read_word(&fields->reader, &field->name)
        && read_word(&fields->reader, &field->value) && fields->count--;
}

static inline bool is_page_end(const Items *fields) {
    return fields->count == 0 && fields->reader.at == fields->reader.end;
}

/* Names often share a prefix, so the last byte spares most calls of memcmp. */
static inline bool is_name(Slice one, Slice other) {
    if (one.size != other.size) return false;
    return !one.size || (one.data[one.size - 1] == other.data[one.size - 1] && slices_equal(one, other));
}

/* Finds the stored value of a field, without `data` if it is absent; false for a malformed page. */
static bool find_field(const Map *map, Slice name, Slice *value) {
    Items fields;
    *value = (Slice){NULL, 0};
    if (!open_page(page_of(map, name), &fields)) return false;
    for (MapField field; next_field(&fields, &field);)
        if (value->data == NULL && is_name(field.name, name)) *value = field.value;
    return is_page_end(&fields);
}

/* Decodes a page unless that is done, and makes room for one more field. */
static MapStatus decode_page(Page *page) {
    Items stored = {0};
    if (page->fields == NULL && !open_page(page, &stored)) return MAP_MALFORMED;
    size_t capacity = (size_t)page->count + stored.count + 1;
    MapField *fields = vx_reallocate(page->fields, capacity * sizeof *fields);
    if (fields == NULL) return MAP_NO_MEMORY;
    page->fields = fields;
    while (next_field(&stored, &fields[page->count])) page->count++;
    return is_page_end(&stored) ? MAP_OK : MAP_MALFORMED;
}

static MapStatus split_page(Map *map, Page *page) {
    uint32_t low = UINT32_MAX, high = 0, count = page->count;
    for (uint32_t index = 0; index < count; index++) {
        uint32_t crc = crc_of(page->fields[index].name);
        low = crc < low ? crc : low;
        high = crc > high ? crc : high;
    }
    uint32_t pivot = high - (high - low) / 2;
    size_t later_count = (size_t)(map->pages + map->count - (page + 1));
    if (low == high || pivot <= page->start || (later_count && pivot >= page[1].start)) return MAP_OK;
    MapField *upper = vx_allocate(count * sizeof *upper);
    if (upper == NULL) return MAP_NO_MEMORY;
    memmove(page + 2, page + 1, later_count * sizeof *page);
    page[1] = (Page){.fields = upper, .start = pivot};
    page->count = 0;
    for (uint32_t index = 0; index < count; index++) {
        Page *half = &page[crc_of(page->fields[index].name) >= pivot];
        half->fields[half->count++] = page->fields[index];
    }
    map->count++;
    map->keeps_layout = false;
    return MAP_OK;
}

/* Writes a field, or removes it if its value has no `data`. It may take a spare page. */
static MapStatus put_field(Map *map, MapField field, bool if_absent, bool *existed) {
    Page *page = page_of(map, field.name);
    MapStatus status = decode_page(page);
    if (status != MAP_OK) return status;
    MapField *at = page->fields, *end = at + page->count;
    while (at < end && !is_name(at->name, field.name)) at++;
    *existed = at < end;
    if (field.value.data == NULL) {
        if (*existed) memmove(at, at + 1, (size_t)(end - (at + 1)) * sizeof *at);
        page->count -= *existed;
        return MAP_OK;
    }
    if (!(*existed && if_absent)) *at = field;
    return !*existed && ++page->count > PAGE_FIELDS_MAX ? split_page(map, page) : MAP_OK;
}

static void drop_empty_pages(Map *map) {
    uint32_t kept = 0;
    for (Page *page = map->pages; page < map->pages + map->count; page++) {
        if (page->fields && page->count == 0) vx_free(page->fields);
        else map->pages[kept++] = *page;
    }
    map->keeps_layout &= kept == map->count;
    map->count = kept;
    map->pages[0].start = 0;
}

static size_t page_size(const Page *page) {
    if (page->fields == NULL) return page->bytes.size;
    size_t size = count_size(page->count);
    for (const MapField *field = page->fields; field < page->fields + page->count; field++)
        size += bin_size(field->name.size) + bin_size(field->value.size);
    return size;
}

/* Each `write` function returns the end of its output. */

static inline uint8_t *write_slice(uint8_t *to, Slice slice) {
    return (uint8_t *)memcpy(to, slice.data, slice.size) + slice.size;
}

/* A number in `size` bytes. `marker` is that of 2 bytes, and those of 3 and 5 bytes follow it. */
static inline uint8_t *write_number(uint8_t *to, uint8_t marker, uint64_t number, size_t size) {
    *to++ = (uint8_t)(size == 1 ? number : marker + (size - 1) / 2);
    while (--size) *to++ = (uint8_t)(number >> 8 * (size - 1));
    return to;
}

static inline uint8_t *write_count(uint8_t *to, bool is_array, uint32_t count) {
    uint32_t type = count >= 16 ? 0 : is_array ? 0x90 : 0x80;
    return write_number(to, is_array ? 0xDB : 0xDD, type | count, count_size(count));
}

static inline uint8_t *write_length(uint8_t *to, size_t size) {
    return write_number(to, 0xC4, size, length_size(size));
}

/* An upper bound of the output of `write_pages`. */
static size_t pages_size(const Page *page, const Page *last) {
    size_t size = 11;
    for (; page <= last; page++) size += 10 + page_size(page);
    return size;
}

/* Writes a range of pages. Without `keeps_layout` these must be all, and the starts come first. */
static uint8_t *write_pages(uint8_t *to, const Map *map, const Page *page, const Page *last) {
    if (map->count > 1 && !map->keeps_layout) {
        to = write_count(write_count(to, true, 2), true, map->count);
        for (const Page *each = page; each <= last; each++)
            to = write_number(to, 0xCC, each->start, start_size(each->start));
        to = write_count(to, true, map->count);
    }
    for (; page <= last; page++) {
        if (map->count > 1) to = write_length(to, page_size(page));
        to = page->fields ? write_count(to, false, page->count) : write_slice(to, page->bytes);
        for (uint32_t index = 0; index < page->count; index++) {
            MapField field = page->fields[index];
            to = write_slice(write_length(to, field.name.size), field.name);
            to = write_slice(write_length(to, field.value.size), field.value);
        }
    }
    return to;
}

#endif
