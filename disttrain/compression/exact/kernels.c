/* The code of layout.py, block by block. kernels.py compiles it.
 *
 * Loops over all entries of a block use vector instructions. The rest visits only the entries that have changed.
 */
#include <stdint.h>
#include <string.h>

#define BLOCK 4096 /* these as in layout.py */
#define DEEPEST 3
#define PLAIN 4
#define DEPTH_BITS 3
#define HEADER_BITS 12
#define LEAST_TELLING_SYMBOL 3
#define NUM_LEVELS 3
static const int LENGTH_LEVELS[NUM_LEVELS] = {1, 2, 5};
static const uint32_t MIXERS[2] = {0x9E3779B1, 0x85EBCA6B};

#define MOST_WORDS (BLOCK + 1) /* of a block: its header, and plain symbols of 32 bits */
#define ROOM (2 * MOST_WORDS)  /* whatever a block holds, its fields end within so many words */
#define EACH(i, n) _Pragma("omp simd") for (int i = 0; i < (n); i++)
#define EACH_SET_BIT(i, words, num_words)                   \
    for (int word_ = 0; word_ < (num_words); word_++)       \
        for (uint64_t rest_ = (words)[word_], i; rest_ && (i = 64 * word_ + __builtin_ctzll(rest_), 1); rest_ &= rest_ - 1)

typedef struct { int64_t bits, exponent_shift, exponent_mask; } Format;

typedef struct {
    int entries, depth, pivot, num_changed;
    uint32_t old[BLOCK], new[BLOCK], symbols[BLOCK];
    uint64_t flags[DEEPEST + 1][BLOCK / 64];
    uint32_t numbers[BLOCK], exponents[BLOCK], lengths[BLOCK], widths[BLOCK]; /* of the changed entries only */
} Block;

static inline uint32_t ones(int bits) { return (uint32_t)((1ull << bits) - 1); }
static inline int bit_length(uint32_t number) { return number ? 32 - __builtin_clz(number) : 0; }
static inline int clamped(int64_t x, int64_t least, int64_t most) { return x < least ? least : x > most ? most : x; }
static inline int num_flag_words(int level) { return BLOCK / 64 >> 2 * level; }
static inline int64_t num_blocks(int64_t entries) { return (entries + BLOCK - 1) / BLOCK; }
static inline uint32_t exponent_of(uint32_t entry, Format form) { return entry >> form.exponent_shift & form.exponent_mask; }
static inline int order_of(int pivot, int exponent, int bits) { const int order = pivot - exponent; return order < 1 ? 1 : order < bits ? order : bits - 1; }

/* --- entries -------------------------------------------------------------------------------------------------------------- */

static void load(uint32_t *restrict out, const void *restrict vector, int64_t first, int n, int bits) {
    if (bits == 8) EACH(i, n) out[i] = ((const uint8_t *)vector)[first + i];
    else if (bits == 16) EACH(i, n) out[i] = ((const uint16_t *)vector)[first + i];
    else memcpy(out, (const uint32_t *)vector + first, 4 * n);
    memset(out + n, 0, 4 * (BLOCK - n));
}

static void store(void *restrict vector, int64_t first, const uint32_t *restrict entries, int n, int bits) {
    if (bits == 8) EACH(i, n) ((uint8_t *)vector)[first + i] = entries[i];
    else if (bits == 16) EACH(i, n) ((uint16_t *)vector)[first + i] = entries[i];
    else memcpy((uint32_t *)vector + first, entries, 4 * n);
}

static void fill_factors(uint32_t *factors) {
    EACH(i, BLOCK) {
        const uint32_t mixed = (i + 1) * MIXERS[0];
        factors[i] = (mixed ^ mixed >> 15) * MIXERS[1] | 1;
    }
}

static uint32_t checksum(const uint32_t *entries, int n, const uint32_t *factors, int64_t block) {
    uint32_t sum = 0;
    _Pragma("omp simd reduction(+:sum)") for (int i = 0; i < n; i++) sum += (entries[i] ^ entries[i] >> 16) * factors[i];
    return sum * (uint32_t)(2 * block + 1);
}

/* --- bits. A stream is in a buffer of ROOM words, so that it needs no bounds ---------------------------------------------- */

typedef struct { uint8_t *bytes; uint64_t place, pending; } Stream;

static inline void put(Stream *to, uint32_t value, int width) {
    const int used = to->place & 7;
    to->pending |= (uint64_t)(value & ones(width)) << used;
    memcpy(to->bytes + (to->place >> 3), &to->pending, 8);
    to->pending >>= (used + width) & ~7;
    to->place += width;
}

static inline uint32_t take(Stream *from, int width) {
    uint64_t window;
    memcpy(&window, from->bytes + (from->place >> 3), 8);
    window >>= from->place & 7;
    from->place += width;
    return window & ones(width);
}

/* Returns where a block begins in a message of `size` words, and sets how many words it has there. */
static int64_t locate(const int32_t *message, int64_t size, int64_t blocks, int64_t block, int *num_words) {
    const int64_t start = clamped(block ? message[block] : 0, 0, size - 1 - blocks);
    *num_words = clamped(clamped(message[block + 1], 0, size - 1 - blocks) - start, 0, MOST_WORDS);
    return 1 + blocks + start;
}

/* --- encoding ------------------------------------------------------------------------------------------------------------- */

/* Returns a bit for each four bits: whether any is set. */
static inline uint64_t any_of_four(uint64_t x) {
    x = (x | x >> 1 | x >> 2 | x >> 3) & 0x1111111111111111;
    x = (x | x >> 3) & 0x0303030303030303;
    x = (x | x >> 6) & 0x000F000F000F000F;
    x = (x | x >> 12) & 0x000000FF000000FF;
    return (x | x >> 24) & 0xFFFF;
}

/* Sets the symbols, the flags and the best depth. Returns the number of flags in a message. */
static int find_changes(Block *b, int bits) {
    uint8_t has_changed[BLOCK];
    const uint32_t mask = ones(bits);
    EACH(i, BLOCK) {
        const uint32_t difference = (b->new[i] - b->old[i]) & mask;
        b->symbols[i] = (difference << 1 ^ -(difference >> (bits - 1))) & mask;
        has_changed[i] = difference != 0;
    }
    for (int i = 0; i < BLOCK / 8; i++) {
        uint64_t eight;
        memcpy(&eight, has_changed + 8 * i, 8);
        ((uint8_t *)b->flags[0])[i] = eight * 0x0102040810204080 >> 56;
    }
    int fewest = BLOCK, below = 0;
    b->depth = 0;
    for (int level = 1; level <= DEEPEST; level++) {
        for (int word = 0; word < num_flag_words(level); word++) {
            const uint64_t *four = b->flags[level - 1] + 4 * word;
            b->flags[level][word] = any_of_four(four[0]) | any_of_four(four[1]) << 16 | any_of_four(four[2]) << 32 | any_of_four(four[3]) << 48;
            below += 4 * __builtin_popcountll(b->flags[level][word]);
        }
        if (64 * num_flag_words(level) + below < fewest) {
            fewest = 64 * num_flag_words(level) + below;
            b->depth = level;
        }
    }
    return fewest;
}

/* Sets the pivot, and the numbers of the changed entries with their lengths and widths. Returns their bits in a message. */
static int find_numbers(Block *b, Format form) {
    int n = 0, total = 0, count = 0, num_bits = 0;
    EACH_SET_BIT(i, b->flags[0], num_flag_words(0)) {
        b->numbers[n] = b->symbols[i] - 1;
        b->exponents[n++] = exponent_of(b->old[i], form);
    }
    _Pragma("omp simd reduction(+:total, count)") for (int i = 0; i < n; i++) {
        const int tells = b->numbers[i] >= LEAST_TELLING_SYMBOL - 1;
        b->lengths[i] = bit_length(b->numbers[i]);
        total += tells * (b->lengths[i] - 1 + b->exponents[i]);
        count += tells;
    }
    const int pivot = count ? (total + count / 2) / count : 0, bits = form.bits;
    _Pragma("omp simd reduction(+:num_bits)") for (int i = 0; i < n; i++) {
        const int order = order_of(pivot, b->exponents[i], bits), length = (int)b->lengths[i] > order ? b->lengths[i] - order : 0;
        b->lengths[i] = length;
        b->widths[i] = order + length - (length > 0);
        num_bits += b->widths[i];
        _Pragma("GCC unroll 3") for (int level = 0, least = 0; level < NUM_LEVELS; least += ones(LENGTH_LEVELS[level++]))
            num_bits += length >= least ? LENGTH_LEVELS[level] : 0;
    }
    b->pivot = pivot;
    b->num_changed = n;
    return num_bits;
}

/* Fills in a block, and returns the number of its words. */
static int analyse(Block *b, const void *old, const void *new, int64_t entries, int64_t block, Format form) {
    b->entries = clamped(entries - block * BLOCK, 0, BLOCK);
    load(b->old, old, block * BLOCK, b->entries, form.bits);
    load(b->new, new, block * BLOCK, b->entries, form.bits);
    if (!memcmp(b->old, b->new, sizeof b->old)) return 0;
    const int num_flags = find_changes(b, form.bits);
    const int coded = (HEADER_BITS + num_flags + find_numbers(b, form) + 31) / 32;
    const int plain = (HEADER_BITS + form.bits * b->entries + 31) / 32;
    if (coded < plain) return coded;
    b->depth = PLAIN;
    b->pivot = 0;
    return plain;
}

static void write_block(Block *b, uint8_t *bytes, int bits) {
    Stream to = {bytes, 0, 0};
    put(&to, b->depth | b->pivot << DEPTH_BITS, HEADER_BITS);
    if (b->depth == PLAIN) {
        for (int i = 0; i < b->entries; i++) put(&to, b->symbols[i], bits);
    } else {
        for (int half = 0; half < 2 * num_flag_words(b->depth); half++) put(&to, b->flags[b->depth][half / 2] >> 32 * (half % 2), 32);
        for (int level = b->depth; level > 0; level--)
            EACH_SET_BIT(i, b->flags[level], num_flag_words(level)) put(&to, b->flags[level - 1][i / 16] >> 4 * (i % 16), 4);
        int n = b->num_changed;
        for (int level = 0; level < NUM_LEVELS; level++) { /* the lengths that go on move to the front */
            const uint32_t largest = ones(LENGTH_LEVELS[level]);
            int onward = 0;
            for (int i = 0; i < n; i++) {
                const uint32_t length = b->lengths[i];
                put(&to, length < largest ? length : largest, LENGTH_LEVELS[level]);
                b->lengths[onward] = length - largest;
                onward += length >= largest;
            }
            n = onward;
        }
        for (int i = 0, n = b->num_changed; i < n; i++) put(&to, b->numbers[i], b->widths[i]);
    }
    put(&to, 0, 32);
}

void measure(int32_t *sizes, const void *old, const void *new, int64_t entries, const Format *form, Block *b) {
    for (int64_t block = 0; block < num_blocks(entries); block++) sizes[block] = analyse(b, old, new, entries, block, *form);
}

void encode(int32_t *message, int64_t size, const void *old, const void *new, int64_t entries, const Format *form, Block *b) {
    uint32_t factors[BLOCK], words[ROOM], sum = 0;
    fill_factors(factors);
    for (int64_t block = 0; block < num_blocks(entries); block++) {
        int planned;
        const int64_t start = locate(message, size, num_blocks(entries), block, &planned);
        const int needed = analyse(b, old, new, entries, block, *form);
        if (needed) write_block(b, (uint8_t *)words, form->bits);
        memcpy(message + start, words, 4 * (needed < planned ? needed : planned));
        sum += checksum(b->new, b->entries, factors, block);
    }
    message[0] = sum;
}

/* --- decoding ------------------------------------------------------------------------------------------------------------- */

static inline uint32_t moved(uint32_t entry, uint32_t symbol, int bits) { return (entry + (symbol >> 1 ^ -(symbol & 1))) & ones(bits); }

/* Changes the block's old entries into the new ones. */
static void read_block(Block *b, uint8_t *bytes, Format form) {
    Stream from = {bytes, 0, 0};
    const int depth = take(&from, DEPTH_BITS), pivot = take(&from, HEADER_BITS - DEPTH_BITS);
    if (depth >= PLAIN) {
        for (int i = 0; i < b->entries; i++) b->old[i] = moved(b->old[i], take(&from, form.bits), form.bits);
        return;
    }
    memset(b->flags, 0, sizeof b->flags);
    for (int half = 0; half < 2 * num_flag_words(depth); half++) b->flags[depth][half / 2] |= (uint64_t)take(&from, 32) << 32 * (half % 2);
    for (int level = depth; level > 0; level--)
        EACH_SET_BIT(i, b->flags[level], num_flag_words(level)) b->flags[level - 1][i / 16] |= (uint64_t)take(&from, 4) << 4 * (i % 16);

    uint16_t changed[BLOCK], going_on[BLOCK];
    int num_changed = 0;
    EACH_SET_BIT(i, b->flags[0], num_flag_words(0)) changed[num_changed++] = i;
    EACH(i, num_changed) {
        going_on[i] = i;
        b->lengths[i] = 0;
    }
    for (int level = 0, n = num_changed; level < NUM_LEVELS; level++) {
        int onward = 0;
        for (int i = 0; i < n; i++) {
            const uint32_t value = take(&from, LENGTH_LEVELS[level]);
            b->lengths[going_on[i]] += value;
            going_on[onward] = going_on[i];
            onward += value == ones(LENGTH_LEVELS[level]);
        }
        n = onward;
    }
    for (int i = 0; i < num_changed; i++) {
        const uint32_t old = b->old[changed[i]], is_long = b->lengths[i] > 0;
        const int width = clamped(order_of(pivot, exponent_of(old, form), form.bits) + b->lengths[i] - is_long, 0, form.bits - 1);
        b->old[changed[i]] = moved(old, take(&from, width) + (is_long << width) + 1, form.bits);
    }
}

/* Returns by how much the checksum is off. */
int32_t decode(void *row, int64_t entries, const int32_t *message, int64_t size, const Format *form, Block *b) {
    uint32_t factors[BLOCK], words[ROOM] = {0}, sum = 0;
    fill_factors(factors);
    for (int64_t block = 0; block < num_blocks(entries); block++) {
        int num_words;
        const int64_t start = locate(message, size, num_blocks(entries), block, &num_words);
        b->entries = clamped(entries - block * BLOCK, 0, BLOCK);
        load(b->old, row, block * BLOCK, b->entries, form->bits);
        if (num_words) {
            memcpy(words, message + start, 4 * num_words);
            read_block(b, (uint8_t *)words, *form);
            memset(words, 0, 4 * num_words);
            store(row, block * BLOCK, b->old, b->entries, form->bits);
        }
        sum += checksum(b->old, b->entries, factors, block);
    }
    return sum - (uint32_t)message[0];
}

int64_t block_bytes(void) { return sizeof(Block); }
