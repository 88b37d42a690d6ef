/* The entries that expire, in the order of their deadlines: a B+ tree with counts.
 *
 * A heap could not count the keys that are due without a pass over them. Here that costs one
 * descent. Entries with one deadline are ordered by a serial number, so that keys with the same
 * time to live are appended, and leave full leaves behind.
 *
 * Nodes are merged or freed only by `vx_deadlines_tidy`. Without it the range of a leaf can only
 * shrink, so every earlier state still fits: undoing changes in reverse order needs no memory.
 */
#ifndef VX_DEADLINES_H
#define VX_DEADLINES_H

#include "entry.h"

#define VX_NODE_ITEMS 64u
/* Neighbours are merged up to this size, so that the next insertion does not split them again. */
#define VX_MERGED_ITEMS_MAX 56u
/* Each level takes 32 times as many insertions as the one below: 2**64 do not reach this. */
#define VX_LEVELS_MAX 16

typedef struct vx_node vx_node;

/* In a leaf, an entry. Above, a child and its lower bound; that of the first child is not used. */
#pragma pack(push, 4)
typedef struct {
    uint64_t at_ms;
    uint32_t serial;
    union {
        vx_entry *entry;
        vx_node *child;
    };
} vx_deadline;
#pragma pack(pop)

struct vx_node {
    /* The entries in and below this node. */
    uint64_t total;
    uint32_t count;
    vx_deadline items[VX_NODE_ITEMS];
};

typedef struct {
    /* NULL while `levels` is 0. */
    vx_node *root;
    int levels;
    uint32_t next_serial;
} vx_deadlines;

/* The way to a deadline, or to where it would be. Level 0 is the leaf. */
typedef struct {
    vx_node *nodes[VX_LEVELS_MAX];
    uint32_t indexes[VX_LEVELS_MAX];
} vx_path;

/* Returns how many items, of which the first `low` are not compared, are not behind a deadline. */
static inline uint32_t vx_node_rank(const vx_node *node, uint32_t low, uint64_t at_ms,
                                    uint32_t serial) {
    uint32_t high = node->count;
    while (low < high) {
        uint32_t middle = (low + high) / 2;
        const vx_deadline *item = &node->items[middle];
        if (item->at_ms < at_ms || (item->at_ms == at_ms && item->serial <= serial))
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

/* Returns the item of a deadline, or NULL. The index in the leaf is the one behind it. */
static vx_deadline *vx_deadlines_find(const vx_deadlines *tree, uint64_t at_ms, uint32_t serial,
                                      vx_path *path) {
    vx_node *node = tree->root;
    for (int level = tree->levels - 1; level > 0; level--) {
        path->nodes[level] = node;
        path->indexes[level] = vx_node_rank(node, 1, at_ms, serial) - 1;
        node = node->items[path->indexes[level]].child;
    }
    /* The leaves of a large tree are in no cache: wait for all lines at once. */
    for (size_t offset = 0; offset < sizeof *node; offset += 64)
        VX_PREFETCH((const char *)node + offset);
    uint32_t rank = vx_node_rank(node, 0, at_ms, serial);
    path->nodes[0] = node;
    path->indexes[0] = rank;
    vx_deadline *item = rank ? &node->items[rank - 1] : NULL;
    return item && item->at_ms == at_ms && item->serial == serial ? item : NULL;
}

static inline void vx_node_insert(vx_node *node, uint32_t index, vx_deadline item) {
    memmove(&node->items[index + 1], &node->items[index], (node->count++ - index) * sizeof item);
    node->items[index] = item;
}

static inline void vx_node_delete(vx_node *node, uint32_t index) {
    memmove(&node->items[index], &node->items[index + 1],
            (--node->count - index) * sizeof(vx_deadline));
}

/* Puts a new root above the tree; -1 with a MemoryError. */
static int vx_deadlines_grow(vx_deadlines *tree) {
    vx_node *root = vx_allocate(sizeof *root);
    if (!root) return -1;
    root->total = tree->root ? tree->root->total : 0;
    root->count = tree->root ? 1 : 0;
    root->items[0] = (vx_deadline){.child = tree->root};
    tree->root = root;
    tree->levels++;
    return 0;
}

/* Takes one step towards space in the full leaf of a path; -1 with a MemoryError. */
static int vx_deadlines_split(vx_deadlines *tree, const vx_path *path) {
    int level = 0;
    while (level + 1 < tree->levels && path->nodes[level + 1]->count == VX_NODE_ITEMS) level++;
    if (level + 1 == tree->levels) return vx_deadlines_grow(tree);
    vx_node *left = path->nodes[level], *right = vx_allocate(sizeof *right);
    if (!right) return -1;
    int is_appended = level == 0 && path->indexes[0] == VX_NODE_ITEMS;
    for (int above = 1; above < tree->levels; above++)
        is_appended &= path->indexes[above] + 1 == path->nodes[above]->count;
    left->count = is_appended ? VX_NODE_ITEMS - 1 : VX_NODE_ITEMS / 2;
    right->count = VX_NODE_ITEMS - left->count;
    memcpy(right->items, &left->items[left->count], right->count * sizeof(vx_deadline));
    right->total = 0;
    for (uint32_t index = 0; index < right->count; index++)
        right->total += level ? right->items[index].child->total : 1;
    left->total -= right->total;
    vx_deadline bound = right->items[0];
    bound.child = right;
    vx_node_insert(path->nodes[level + 1], path->indexes[level + 1] + 1, bound);
    return 0;
}

static inline void vx_deadlines_insert(vx_deadlines *tree, const vx_path *path, vx_deadline item) {
    vx_node_insert(path->nodes[0], path->indexes[0], item);
    for (int level = 0; level < tree->levels; level++) path->nodes[level]->total++;
}

/* Adds a deadline of an entry, and sets `*serial` to its number; -1 with a MemoryError. */
static int vx_deadlines_add(vx_deadlines *tree, vx_entry *entry, uint64_t at_ms, uint32_t *serial) {
    vx_path path;
    if (!tree->root && vx_deadlines_grow(tree) < 0) return -1;
    for (;;) {
        /* A number can be taken once the counter has wrapped around. */
        if (vx_deadlines_find(tree, at_ms, tree->next_serial, &path)) tree->next_serial++;
        else if (path.nodes[0]->count < VX_NODE_ITEMS) break;
        else if (vx_deadlines_split(tree, &path) < 0) return -1;
    }
    *serial = tree->next_serial++;
    vx_deadlines_insert(tree, &path,
                        (vx_deadline){.at_ms = at_ms, .serial = *serial, .entry = entry});
    return 0;
}

/* Undoes `vx_deadlines_remove`. */
static void vx_deadlines_put_back(vx_deadlines *tree, vx_entry *entry) {
    vx_path path;
    vx_deadline item = {.at_ms = entry->expires_at_ms, .serial = entry->serial, .entry = entry};
    vx_deadlines_find(tree, item.at_ms, item.serial, &path);
    vx_deadlines_insert(tree, &path, item);
}

/* Hands the deadline of an entry on to the one that replaces it. */
static void vx_deadlines_hand_on(vx_deadlines *tree, const vx_entry *old, vx_entry *entry) {
    vx_path path;
    vx_deadlines_find(tree, old->expires_at_ms, old->serial, &path)->entry = entry;
}

/* Removes the deadline of an entry; returns whether `vx_deadlines_tidy` should follow. */
static int vx_deadlines_remove(vx_deadlines *tree, const vx_entry *entry) {
    vx_path path;
    vx_deadlines_find(tree, entry->expires_at_ms, entry->serial, &path);
    vx_node_delete(path.nodes[0], path.indexes[0] - 1);
    for (int level = 0; level < tree->levels; level++) path.nodes[level]->total--;
    /* Not after each removal: the neighbours are in no cache. */
    return path.nodes[0]->count < VX_NODE_ITEMS / 2 && path.nodes[0]->count % 8 == 0;
}

/* Merges a child into the one before it, if there are both and they fit; returns whether it did. */
static int vx_node_merge(vx_node *parent, uint32_t index, int is_leaf) {
    if (index == 0 || index >= parent->count) return 0;
    vx_node *left = parent->items[index - 1].child, *right = parent->items[index].child;
    if (left->count + right->count > VX_MERGED_ITEMS_MAX) return 0;
    if (!is_leaf) {
        right->items[0].at_ms = parent->items[index].at_ms;
        right->items[0].serial = parent->items[index].serial;
    }
    memcpy(&left->items[left->count], right->items, right->count * sizeof(vx_deadline));
    left->count += right->count;
    left->total += right->total;
    vx_free(right);
    vx_node_delete(parent, index);
    return 1;
}

/* Frees or merges the sparse nodes on the way to where the deadline of an entry was. */
static void vx_deadlines_tidy(vx_deadlines *tree, uint64_t at_ms, uint32_t serial) {
    vx_path path;
    if (!tree->root) return;
    vx_deadlines_find(tree, at_ms, serial, &path);
    for (int level = 0; level + 1 < tree->levels; level++) {
        vx_node *node = path.nodes[level], *parent = path.nodes[level + 1];
        uint32_t index = path.indexes[level + 1];
        if (!node->count) {
            vx_free(node);
            vx_node_delete(parent, index);
        } else if (!vx_node_merge(parent, index, !level) &&
                   !vx_node_merge(parent, index + 1, !level)) {
            break;
        }
    }
    while (tree->levels > 1 && tree->root->count <= 1) {
        vx_node *root = tree->root;
        tree->root = root->count ? root->items[0].child : NULL;
        tree->levels = root->count ? tree->levels - 1 : 0;
        vx_free(root);
    }
}

/* Returns the entry that expires first if it is due, or NULL. Not inside a transaction. */
static inline vx_entry *vx_deadlines_first_due(vx_deadlines *tree, uint64_t now_ms) {
    while (tree->root && tree->root->total) {
        const vx_node *node = tree->root;
        for (int level = tree->levels - 1; level > 0; level--) node = node->items[0].child;
        if (node->count) {
            if (node->items[0].at_ms > now_ms) return NULL;
            if (node->count > 4) VX_PREFETCH(node->items[4].entry);
            return node->items[0].entry;
        }
        vx_deadlines_tidy(tree, 0, 0);
    }
    return NULL;
}

static uint64_t vx_deadlines_due_count(const vx_deadlines *tree, uint64_t now_ms) {
    vx_path path;
    if (!tree->root) return 0;
    vx_deadlines_find(tree, now_ms, UINT32_MAX, &path);
    uint64_t count = path.indexes[0];
    for (int level = 1; level < tree->levels; level++)
        for (uint32_t index = 0; index < path.indexes[level]; index++)
            count += path.nodes[level]->items[index].child->total;
    return count;
}

static inline uint64_t vx_deadlines_count(const vx_deadlines *tree) {
    return tree->root ? tree->root->total : 0;
}

/* Returns the deadline at a rank in the order, which must be below the count. */
static uint64_t vx_deadlines_at(const vx_deadlines *tree, uint64_t rank) {
    const vx_node *node = tree->root;
    for (int level = tree->levels - 1; level > 0; level--) {
        const vx_deadline *item = node->items;
        for (; rank >= item->child->total; item++) rank -= item->child->total;
        node = item->child;
    }
    return node->items[rank].at_ms;
}

/* Frees one node of a tree that is not used any more. Its entries are not read. */
static void vx_deadlines_free_node(vx_deadlines *tree) {
    vx_node *parent = NULL, *node = tree->root;
    for (int level = tree->levels - 1; level > 0 && node->count; level--) {
        parent = node;
        node = node->items[node->count - 1].child;
    }
    vx_free(node);
    if (parent) {
        parent->count--;
    } else {
        tree->root = NULL;
        tree->levels = 0;
    }
}

#endif
