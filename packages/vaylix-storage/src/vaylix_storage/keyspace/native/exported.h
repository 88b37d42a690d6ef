/* The executor as a C function for the native modules of other packages; see `encoded.py`.
 * A change of its types or meaning needs a new capsule name. */
#ifndef VAYLIX_EXPORTED_H
#define VAYLIX_EXPORTED_H

#include "executor.h"
#include "reclaim.h"

#define EXECUTOR_CAPSULE "vaylix_storage.execute.1"

typedef struct {
    Slice value;
    uint64_t expires_at_ms;
    uint8_t kind;
} ExportedEntry;

enum { EFFECT_REFUSED, EFFECT_NONE, EFFECT_NEW_EXPIRY, EFFECT_NEW_VALUE };

/* A table with at most one entry, that of the empty key. The GIL protects it. */
static struct {
    vx_table table;
    vx_key key;
    Execution run;
} scratch;

static bool names_only_empty_key(const Command *command) {
    if (command->is_bounded || is_transaction(command)) return false;
    if (command->tag == TAG_RENAME || command->tag == TAG_RENAME_NX) return false;
    if (command->key.data) return command->key.size == 0;
    Items items = command->items;
    Slice key, value;
    bool has_key = command->tag == TAG_MSET ? next_pair(&items, &key, &value) : next_key(&items, &key);
    return has_key && key.size == 0 && items.count == 0;
}

static int execute_on_entry(Slice encoded, uint64_t now_ms, ExportedEntry *entry, Slice *result) {
    vx_table *table = &scratch.table;
    Output *out = &scratch.run.out;
    Reader reader = {encoded.data, encoded.data + encoded.size};
    Command command;
    if (!parse_command(&reader, &command) || !names_only_empty_key(&command)) return EFFECT_REFUSED;

    /* Revision 0 distinguishes this value from one that the command stores. */
    bool is_done = entry->value.data == NULL
        ? vx_drop(table, &scratch.key) == 0
        : vx_store(table, &scratch.key, (const char *)entry->value.data, (uint32_t)entry->value.size,
                   1, entry->expires_at_ms, 0, entry->kind) != NULL;
    if (!is_done) return -1;
    output_release(out);
    execution_init(&scratch.run, table, now_ms, true);
    out->reply_bytes = 0;
    out->reply_bytes_max = UINT64_MAX;
    table->has_changed = false;
    Outcome outcome = run_simple(&scratch.run, &command, &scratch.key);
    if (outcome == OUTCOME_NO_MEMORY || out->is_failed) return -1;
    if (outcome != OUTCOME_DONE) return EFFECT_REFUSED;

    *result = (Slice){out->data, out->size};
    if (!table->has_changed) return EFFECT_NONE;
    const vx_entry *left = vx_find(table, &scratch.key);
    *entry = left ? (ExportedEntry){value_of(left), left->expires_at_ms, left->kind} : (ExportedEntry){0};
    return left && left->revision == 0 ? EFFECT_NEW_EXPIRY : EFFECT_NEW_VALUE;
}

static PyObject *new_executor_capsule(void) {
    if (scratch.table.contents == NULL) {
        if (!(scratch.table.contents = vx_contents_new())) return NULL;
        scratch.table.revision = 1;
        scratch.table.crowd_keys = UINT32_MAX;
        vx_key_init(&scratch.key, "", 0);
    }
    return PyCapsule_New((void *)execute_on_entry, EXECUTOR_CAPSULE, NULL);
}

#endif
