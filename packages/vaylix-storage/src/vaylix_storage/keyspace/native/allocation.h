/* Allocation, with a switch by which tests make one fail.
 *
 * Python's allocator is used, under the GIL. Small blocks have no header there, and freeing a
 * million of them leaves no work behind: glibc would merge them all in some later call of malloc.
 */
#ifndef VX_ALLOCATION_H
#define VX_ALLOCATION_H

#include <Python.h>
#include <stdint.h>
#include <string.h>

#if defined(__GNUC__)
#define VX_PREFETCH(address) __builtin_prefetch(address)
#else
#define VX_PREFETCH(address) ((void)0)
#endif

/* How many allocations succeed before one fails; negative for all. */
static long vx_allocations_left = -1;

static inline int vx_allocation_fails(void) {
    return vx_allocations_left >= 0 && vx_allocations_left-- == 0;
}

/* For memory that the caller can do without: NULL comes with no exception. */
static inline void *vx_try_allocate(size_t size) {
    return vx_allocation_fails() ? NULL : PyMem_Malloc(size);
}

static inline void *vx_allocate(size_t size) {
    void *block = vx_try_allocate(size);
    return block ? block : (void *)PyErr_NoMemory();
}

static inline void *vx_reallocate(void *block, size_t size) {
    block = vx_allocation_fails() ? NULL : PyMem_Realloc(block, size);
    return block ? block : (void *)PyErr_NoMemory();
}

static inline void vx_free(void *block) { PyMem_Free(block); }

#endif
