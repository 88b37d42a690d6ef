/* A point-in-time iteration over a table that goes on changing.
 *
 * Beginning starts a new epoch. Entries that are stored from then on carry it and are left out.
 * Older ones that leave a shard which is still to come are saved in its list, without a copy.
 * Contents that are cleared away stay until the iteration has passed them. (The epoch has 32 bits:
 * an entry that stays unchanged for exactly 2**32 iterations would be taken for a new one.)
 */
#ifndef VX_ITERATION_H
#define VX_ITERATION_H

#include <stdlib.h>

#include "table.h"

/* Pinned entries, which stay as they are whatever happens to the table. They leave at the end. */
typedef struct {
    vx_entry **entries;
    size_t count, capacity;
} vx_run;

static void vx_run_shorten(vx_run *run, size_t count) {
    while (run->count > count) vx_entry_release(run->entries[--run->count]);
}

/* -1 with a MemoryError. */
static int vx_run_add(vx_run *run, vx_entry *entry) {
    if (run->count == run->capacity) {
        size_t capacity = run->capacity + run->capacity / 4 + 256;
        vx_entry **entries = vx_reallocate(run->entries, capacity * sizeof *entries);
        if (!entries) return -1;
        run->entries = entries;
        run->capacity = capacity;
    }
    entry = vx_entry_pin(entry);
    if (!entry) return -1;
    run->entries[run->count++] = entry;
    return 0;
}

static int vx_compare_descending(const void *first, const void *second) {
    const vx_entry *a = *(vx_entry *const *)first, *b = *(vx_entry *const *)second;
    int order = memcmp(b->data, a->data, a->key_bytes < b->key_bytes ? a->key_bytes : b->key_bytes);
    return order ? order : (b->key_bytes > a->key_bytes) - (b->key_bytes < a->key_bytes);
}

/* Lets the entries leave in the order of their keys. */
static void vx_run_sort(vx_run *run) {
    if (run->count) qsort(run->entries, run->count, sizeof *run->entries, vx_compare_descending);
}

/* -1 with a MemoryError. */
static int vx_view_begin(vx_table *table) {
    vx_view *view = vx_allocate(sizeof *view);
    if (!view) return -1;
    memset(view, 0, sizeof *view);
    view->contents = table->contents;
    view->contents->epoch++;
    table->view = view;
    return 0;
}

/* Leaves the saved entries of the next shard to `vx_reclaim`. */
static void vx_view_advance(vx_table *table) {
    vx_list *saved = &table->view->saved[table->view->next_shard++];
    if (saved->first) {
        saved->last->next = table->unused;
        table->unused = saved->first;
    }
}

static void vx_view_end(vx_table *table) {
    if (!table->view) return;
    while (table->view->next_shard < VX_SHARD_COUNT) vx_view_advance(table);
    vx_free(table->view);
    table->view = NULL;
}

/* Adds to a run what the next shard held at the beginning, but for what is dead at `now_ms`.
 * -1 with a MemoryError; the iteration has not advanced then. */
static int vx_view_take_shard(vx_table *table, vx_run *run, uint64_t now_ms) {
    const vx_view *view = table->view;
    const vx_shard *shard = &view->contents->shards[view->next_shard];
    size_t count = run->count;
    int status = 0;
    for (uint32_t index = 0; index < shard->capacity && !status; index++) {
        vx_entry *entry = shard->slots[index].entry;
        if (shard->capacity - index > 16) VX_PREFETCH(shard->slots[index + 16].entry);
        if (entry && entry->epoch != view->contents->epoch && !vx_is_dead(entry, now_ms))
            status = vx_run_add(run, entry);
    }
    for (vx_entry *entry = view->saved[view->next_shard].first; entry && !status; entry = entry->next)
        if (!vx_is_dead(entry, now_ms)) status = vx_run_add(run, entry);
    if (status) vx_run_shorten(run, count);
    else vx_view_advance(table);
    return status;
}

#endif
