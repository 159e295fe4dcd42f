/* The functions of row_blocks.py as fused loops. kernels.py compiles and describes them.
 *
 * A row block of the gradient and of each state is read from memory once, and all further passes stay in the cache.
 * Scratch rows are padded with zeros to a multiple of PADDING.
 * Sums keep their own lanes, so their order depends on no address and no processor.
 * A short row is one chain of dependent instructions. So each stage takes a batch of such rows, whose chains the processor overlaps.
 * Every loop asks for its vector instructions, because -O3 would compile twice as long.
 */
#include <math.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#if defined(__AVX512F__) && !defined(__clang__)
#pragma GCC target("prefer-vector-width=512") /* gcc would take half of it */
#endif

#define LEAST_NORM 1e-18f /* these three as in row_blocks.py */
#define COLUMN_SHIFT 20
#define COLUMN_BIAS ((127 - 26) * 8)
#define LEAST_ERROR 1e-30f /* an error that fades would become denormal, and very slow */
#define PADDING 32
#define SHORTEST_ROW 32 /* as in geometry.py */
#define ROW_BITS 22 /* as in scattered.py */
#define ROWS_AHEAD 8
#define MOST_IN_A_BATCH 8
#define EACH(j, n) _Pragma("omp simd") for (int64_t j = 0; j < (n); j++)

typedef float Floats __attribute__((vector_size(32), aligned(4), may_alias));
typedef int32_t Masks __attribute__((vector_size(32)));
typedef union { uint32_t bits; float value; } Word;
typedef struct { int64_t bits, row_blocks, height, columns, status_bytes; } Geometry;
typedef float *const *Tensors; /* unless this is null, a vector is a table of rows in these tensors: see scattered.py */

static inline int64_t row_bytes(const Geometry *of) { return of->bits * ((of->columns + 7) / 8); }
static inline int64_t row_block_bytes(const Geometry *of) { return 2 * of->height + of->columns + of->height * row_bytes(of); }
static inline int64_t padded(const Geometry *of) { return (of->columns + PADDING - 1) / PADDING * PADDING; }
static inline Geometry with_columns(const Geometry *of, int64_t n) { return (Geometry){of->bits, of->row_blocks, of->height, n, of->status_bytes}; }
static inline int64_t batch_rows(const Geometry *of) { return of->columns == SHORTEST_ROW || of->columns == 2 * SHORTEST_ROW ? MOST_IN_A_BATCH : 1; }
static inline int64_t batch_at(int64_t row, const Geometry *of) { return of->height - row < batch_rows(of) ? of->height - row : batch_rows(of); }
static inline float centre_of(int bits, int has_zeros) { return ((1 << bits) - 1 - has_zeros) * 0.5f; }

/* Short rows are too short for the vector instructions of a loop of unknown length. In these calls, the compiler sees it. */
#define WITH_KNOWN_COLUMNS(of, known, call)                                                                   \
    if (of->columns == SHORTEST_ROW) { const Geometry known = with_columns(of, SHORTEST_ROW); call; }              \
    else if (of->columns == 2 * SHORTEST_ROW) { const Geometry known = with_columns(of, 2 * SHORTEST_ROW); call; } \
    else { const Geometry known = *of; call; }

/* Returns how many entries of the row that begins at `start` a vector of d entries has. */
static inline int64_t length_at(int64_t start, int64_t d, const Geometry *of) {
    return start >= d ? 0 : d - start < of->columns ? d - start : of->columns;
}

static inline float *row_in(Tensors tensors, int32_t entry, int64_t width) {
    return entry < 0 ? NULL : tensors[entry >> ROW_BITS] + (entry & ((1 << ROW_BITS) - 1)) * width;
}

/* Returns a vector's row, or null for padding. No processor can guess where a table's next rows lie, so it is told. */
static inline float *row_of(const void *vector, Tensors tensors, int64_t row, const Geometry *of) {
    if (!tensors) return (float *)vector + row * of->columns;
    const int32_t *table = vector;
    const float *later = row + ROWS_AHEAD < of->row_blocks * of->height ? row_in(tensors, table[row + ROWS_AHEAD], of->columns) : NULL;
    for (int64_t j = 0; later && j <= of->columns; j += 16) __builtin_prefetch(later + j, 0, 2);
    return row_in(tensors, table[row], of->columns);
}

static inline float dot(const float *a, const float *b, int64_t n) {
    Floats sums[4] = {0};
    for (int64_t j = 0; j < n; j += PADDING)
        _Pragma("GCC unroll 4") for (int k = 0; k < 4; k++)
            sums[k] += *(const Floats *)(a + j + 8 * k) * *(const Floats *)(b + j + 8 * k);
    const Floats sum = (sums[0] + sums[1]) + (sums[2] + sums[3]);
    return ((sum[0] + sum[4]) + (sum[2] + sum[6])) + ((sum[1] + sum[5]) + (sum[3] + sum[7]));
}

static void read_columns(float *columns, const uint8_t *bytes, int64_t n) {
    EACH(j, n) {
        const Word scale = {.bits = bytes[j] ? (bytes[j] + COLUMN_BIAS) << COLUMN_SHIFT : 0};
        columns[j] = scale.value;
    }
}

/* --- packing: a field has `width` bits of each integer, from its bit `from` on ------------------------------------------------ */

static inline __attribute__((always_inline)) void pack_field(uint8_t *out, const uint8_t *integers, int64_t eighth, const int width, const int from) {
    const int64_t n = width * eighth;
    EACH(j, n) {
        uint8_t byte = 0;
        _Pragma("GCC unroll 8") for (int k = 0; k < 8 / width; k++)
            byte |= (integers[k * n + j] >> from & ((1 << width) - 1)) << k * width;
        out[j] = byte;
    }
}

static inline __attribute__((always_inline)) void unpack_field(uint8_t *integers, const uint8_t *in, int64_t eighth, const int width, const int from) {
    const int64_t n = width * eighth;
    _Pragma("GCC unroll 8") for (int k = 0; k < 8 / width; k++) {
        EACH(j, n) integers[k * n + j] = (from ? integers[k * n + j] : 0) | (in[j] >> k * width & ((1 << width) - 1)) << from;
    }
}

#define FOR_FIELDS(bits, call, integers, packed, eighth)                  \
    if (bits == 1) call(integers, packed, eighth, 1, 0);                  \
    else if (bits == 4) call(integers, packed, eighth, 4, 0);             \
    else call(integers, packed, eighth, 2, 0);                            \
    if (bits == 3) call(integers, packed + 2 * (eighth), eighth, 1, 2)
#define PACK(integers, packed, ...) pack_field(packed, integers, __VA_ARGS__)

/* --- encoding ----------------------------------------------------------------------------------------------------------------- */

typedef struct { const float *g, *error, *estimate; float *new_error, *new_estimate; uint8_t *payload; } Vector;
typedef struct { float *x, *norms, *columns, *inverses, *levels; uint8_t *integers; Tensors tensors; } Scratch;
typedef struct { float spacing, fed_back, kept; } Rule;
typedef struct { const float *x; float *levels; uint8_t *integers; float factor; int has_zeros; Word scale; } Row;

/* Writes what the rule wants to send of a vector's row to x. */
static void propose_row(float *x, const Vector *v, int64_t row, int64_t d, const Geometry *of, float fed_back, Tensors tensors) {
    const int64_t n = padded(of), start = row * of->columns;
    const float *g = row_of(v->g, tensors, row, of);
    const int64_t length = g ? length_at(start, d, of) : 0;
    if (v->estimate) {
        const float *estimate = v->estimate + start;
        EACH(j, length) x[j] = g[j] - estimate[j];
        g = x;
    }
    if (v->error) {
        const float *error = v->error + start;
        EACH(j, length) x[j] = g[j] + fed_back * error[j];
    } else if (g != x && length == of->columns) {
        EACH(j, of->columns) x[j] = g[j];
    } else if (g != x) {
        EACH(j, length) x[j] = g[j];
    }
    if (length < n) memset(x + length, 0, (n - length) * sizeof(float));
}

/* Writes what the rule wants to send to the scratch row block, and its rows' norms. Returns whether they are finite. */
static int propose(const Vector *v, int64_t row_block, int64_t d, const Geometry *of, const Rule *rule, const Scratch *s) {
    const int64_t n = padded(of);
    float *squares = s->columns;
    memset(squares, 0, n * sizeof(float));
    for (int64_t first = 0; first < of->height; first += batch_rows(of)) {
        const int64_t end = first + batch_at(first, of);
        for (int64_t row = first; row < end; row++)
            propose_row(s->x + row * n, v, row_block * of->height + row, d, of, rule->fed_back, s->tensors);
        for (int64_t row = first; row < end; row++) s->norms[row] = sqrtf(dot(s->x + row * n, s->x + row * n, n));
        for (int64_t row = first; row < end; row++) {
            if (!isfinite(s->norms[row])) return 0;
            if (s->norms[row] <= LEAST_NORM) continue;
            const float *x = s->x + row * n, inverse = 1 / s->norms[row];
            EACH(j, n) squares[j] += (x[j] * inverse) * (x[j] * inverse);
        }
    }
    return 1;
}

static void scale_columns(uint8_t *bytes, const Geometry *of, const Scratch *s) {
    float *columns = s->columns, *inverses = s->inverses;
    EACH(j, of->columns) {
        const Word norm = {.value = sqrtf(columns[j])};
        const int32_t byte = ((int32_t)norm.bits + (1 << (COLUMN_SHIFT - 1)) - (COLUMN_BIAS << COLUMN_SHIFT)) >> COLUMN_SHIFT;
        bytes[j] = byte < 0 ? 0 : byte > 255 ? 255 : byte;
    }
    read_columns(columns, bytes, of->columns);
    EACH(j, padded(of)) inverses[j] = 1 / (columns[j] < LEAST_NORM ? LEAST_NORM : columns[j]);
}

/* Returns whether x has a zero in a column that has a scale. */
static inline int has_zeros_in(const float *x, const float *columns, int64_t n) {
    union { Masks lanes; uint64_t pairs[4]; } found = {0};
    for (int64_t j = 0; j < n; j += 8) found.lanes |= (*(const Floats *)(x + j) == 0) & (*(const Floats *)(columns + j) != 0);
    return (found.pairs[0] | found.pairs[1] | found.pairs[2] | found.pairs[3]) != 0;
}

/* Decides how a row is rounded. That overwrites its levels. */
static void prepare_row(Row *row, float norm, float all_columns, const Geometry *of, const Rule *rule, const Scratch *s) {
    const int64_t n = padded(of);
    const float *x = row->x, *columns = s->columns;
    float *levels = row->levels;
    row->has_zeros = has_zeros_in(x, columns, n);
    float factor = all_columns;
    if (row->has_zeros) {
        EACH(j, n) levels[j] = x[j] == 0 ? 0 : 1;
        EACH(j, n) levels[j] *= columns[j];
        factor = sqrtf(dot(levels, levels, n));
    }
    if (row->has_zeros && of->bits == 1) {
        EACH(j, n) levels[j] = fabsf(x[j]);
        factor = dot(x, levels, n) < 0 ? -factor : factor;
    }
    row->factor = factor / (rule->spacing * norm);
}

static void round_row(const Row *row, const Geometry *of, const Scratch *s) {
    const float *x = row->x, *columns = s->columns, *inverses = s->inverses;
    const float factor = row->factor, centre = centre_of(of->bits, row->has_zeros), most = (1 << of->bits) - 1;
    float *levels = row->levels;
    uint8_t *integers = row->integers;
    EACH(j, padded(of)) {
        const float position = x[j] * factor * inverses[j] + (centre + 0.5f), above = position > 0 ? position : 0;
        const int32_t integer = above < most ? above : most;
        integers[j] = integer;
        levels[j] = (integer - centre) * columns[j];
    }
}

/* Returns a rounded row's scale, whose last bit as a bfloat16 says whether it has zeros. */
static Word fitted_scale(const Row *row, int64_t n) {
    const float squares = dot(row->levels, row->levels, n);
    Word scale = {.value = dot(row->x, row->levels, n) / (squares < LEAST_NORM ? LEAST_NORM : squares)};
    scale.bits = ((scale.bits + 0x10000) & 0xFFFE0000) | row->has_zeros << 16;
    return scale;
}

/* Rounds `count` rows of the scratch row block, from the row `first` on. */
static void round_batch(Row *rows, int64_t first, int64_t count, float all_columns, const Geometry *of, const Rule *rule, const Scratch *s) {
    const int64_t n = padded(of);
    const float *norms = s->norms + first;
    for (int64_t i = 0; i < count; i++) {
        rows[i] = (Row){.x = s->x + (first + i) * n, .levels = s->levels + i * n, .integers = s->integers + i * n};
        if (norms[i] > LEAST_NORM) prepare_row(rows + i, norms[i], all_columns, of, rule, s);
    }
    for (int64_t i = 0; i < count; i++)
        if (norms[i] > LEAST_NORM) round_row(rows + i, of, s);
    for (int64_t i = 0; i < count; i++)
        if (norms[i] > LEAST_NORM) rows[i].scale = fitted_scale(rows + i, n);
}

/* Writes one row of the new states, which may have the memory of the old ones. */
static void remember(const Vector *v, int64_t start, int64_t length, const float *x, const float *levels, float scale, float more) {
    if (v->error) {
        const float *error = v->error + start;
        float *new_error = v->new_error + start;
        if (more) {
            EACH(j, length) new_error[j] = x[j] - levels[j] * scale + more * error[j];
        } else {
            EACH(j, length) {
                const float rest = x[j] - levels[j] * scale;
                new_error[j] = fabsf(rest) < LEAST_ERROR ? 0 : rest;
            }
        }
    }
    if (v->estimate) {
        const float *estimate = v->estimate + start;
        float *new_estimate = v->new_estimate + start;
        EACH(j, length) new_estimate[j] = estimate[j] + levels[j] * scale;
    }
}

/* Writes a rounded row to its row block's `bytes`. */
static void write_row(uint8_t *bytes, int64_t row, const Row *rounded, const Geometry *of, const Scratch *s) {
    const int64_t eighth = (of->columns + 7) / 8;
    uint8_t *packed = bytes + 2 * of->height + of->columns + row * row_bytes(of);
    if (s->norms[row] > LEAST_NORM) {
        FOR_FIELDS(of->bits, PACK, rounded->integers, packed, eighth);
    } else {
        memset(packed, 0, row_bytes(of));
    }
    bytes[row] = rounded->scale.bits >> 16;
    bytes[of->height + row] = rounded->scale.bits >> 24;
}

static void encode_vector(const Vector *v, int64_t d, const Geometry *of, const Rule *rule, const Scratch *s) {
    for (int64_t row_block = 0; row_block < of->row_blocks; row_block++) {
        uint8_t *bytes = v->payload + of->status_bytes + row_block * row_block_bytes(of);
        int64_t start = row_block * of->height * of->columns;
        if (!propose(v, row_block, d, of, rule, s)) {
            memset(v->payload, 0, of->status_bytes + of->row_blocks * row_block_bytes(of));
            return;
        }
        scale_columns(bytes + 2 * of->height, of, s);
        const float all_columns = sqrtf(dot(s->columns, s->columns, padded(of)));
        for (int64_t first = 0; first < of->height; first += batch_rows(of)) {
            const int64_t count = batch_at(first, of);
            Row rows[MOST_IN_A_BATCH];
            round_batch(rows, first, count, all_columns, of, rule, s);
            for (int64_t i = 0; i < count; i++, start += of->columns) {
                write_row(bytes, first + i, rows + i, of, s);
                remember(v, start, length_at(start, d, of), rows[i].x, rows[i].levels, rows[i].scale.value, rule->kept - rule->fed_back);
            }
        }
    }
    memset(v->payload, 1, of->status_bytes);
}

/* Codes `count` vectors of d entries. A state that the rule does not have is null. Returns 0 if memory is short. */
__attribute__((flatten)) int encode(const Vector *vectors, int64_t count, int64_t d, const Geometry *of, const Rule *rule, Tensors tensors) {
    const int64_t n = padded(of);
    const int64_t before_the_row_block = (2 + 2 * batch_rows(of)) * n;
    float *memory = malloc((before_the_row_block + of->height * n + of->height) * sizeof(float));
    if (!memory) return 0;
    memset(memory, 0, before_the_row_block * sizeof(float));
    const Scratch s = {
        .columns = memory, .inverses = memory + n, .levels = memory + 2 * n, .integers = (uint8_t *)(memory + (2 + batch_rows(of)) * n),
        .x = memory + before_the_row_block, .norms = memory + before_the_row_block + of->height * n, .tensors = tensors,
    };
    for (int64_t number = 0; number < count; number++)
        WITH_KNOWN_COLUMNS(of, known, encode_vector(vectors + number, d, &known, rule, &s))
    free(memory);
    return 1;
}

/* --- decoding ----------------------------------------------------------------------------------------------------------------- */

typedef struct { float *out; const uint8_t *payloads; } Sum;
typedef struct { int64_t count, stride; const float *weights; } Senders;
typedef struct { const uint8_t *bytes; const float *columns; float weight; int is_finite; } RowBlock; /* of one sender */

/* Adds one sender's entries to `count` rows of a row block, from the row `first` on. The `sums` of padding are null. */
static void add_batch(float *const *sums, int64_t first, int64_t count, const RowBlock *from, const Geometry *of, uint8_t *all_integers) {
    const int64_t n = padded(of), eighth = (of->columns + 7) / 8;
    const float *columns = from->columns, weight = from->weight;
    float scales[MOST_IN_A_BATCH], centres[MOST_IN_A_BATCH];
    for (int64_t i = 0, row = first; i < count; i++, row++) {
        const Word word = {.bits = (uint32_t)from->bytes[of->height + row] << 24 | from->bytes[row] << 16};
        scales[i] = !sums[i] ? 0 : from->is_finite ? word.value : NAN;
        centres[i] = centre_of(of->bits, (word.bits & 0x10000) != 0);
        if (scales[i] == 0) continue;
        const uint8_t *packed = from->bytes + 2 * of->height + of->columns + row * row_bytes(of);
        FOR_FIELDS(of->bits, unpack_field, all_integers + i * n, packed, eighth);
    }
    for (int64_t i = 0; i < count; i++) {
        if (scales[i] == 0) continue;
        const float scale = scales[i], centre = centres[i];
        const uint8_t *integers = all_integers + i * n;
        float *out = sums[i];
        EACH(j, of->columns) out[j] += (integers[j] - centre) * columns[j] * scale * weight;
    }
}

static void add_row_block(const Sum *sum, int64_t row_block, int64_t d, const Geometry *of, const Senders *senders, int64_t clears,
                     Tensors tensors, float *scratch) {
    const int64_t n = padded(of), offset = of->status_bytes + row_block * row_block_bytes(of);
    float *short_row = scratch; /* stands in for a last row that the vector does not fill */
    float *all_columns = scratch + n;
    uint8_t *integers = (uint8_t *)(all_columns + senders->count * n);
    for (int64_t sender = 0; sender < senders->count; sender++)
        read_columns(all_columns + sender * n, sum->payloads + sender * senders->stride + offset + 2 * of->height, of->columns);
    for (int64_t first = 0; first < of->height; first += batch_rows(of)) {
        const int64_t count = batch_at(first, of);
        float *sums[MOST_IN_A_BATCH], *last_row = NULL;
        for (int64_t i = 0, row = row_block * of->height + first; i < count; i++, row++) {
            const int64_t length = length_at(row * of->columns, d, of);
            sums[i] = length ? row_of(sum->out, tensors, row, of) : NULL;
            if (sums[i] && length < of->columns) {
                last_row = sums[i];
                sums[i] = memcpy(short_row, last_row, length * sizeof(float));
            }
        }
        for (int64_t i = 0; clears && i < count; i++) {
            float *out = sums[i];
            if (!out) continue;
            EACH(j, of->columns) out[j] = 0;
        }
        for (int64_t sender = 0; sender < senders->count; sender++) {
            const uint8_t *payload = sum->payloads + sender * senders->stride;
            const RowBlock from = {payload + offset, all_columns + sender * n, senders->weights[sender], payload[0]};
            add_batch(sums, first, count, &from, of, integers);
        }
        if (last_row) memcpy(last_row, short_row, d % of->columns * sizeof(float));
    }
}

/* Adds to each of `count` vectors its senders' weighted payloads, which are `stride` bytes apart. With `clears`, it overwrites
 * the vectors. Returns 0 if memory is short. */
__attribute__((flatten)) int add_decoded(const Sum *sums, int64_t count, int64_t d, const Geometry *of, int64_t stride,
                                         const float *weights, int64_t num_senders, int64_t clears, Tensors tensors) {
    const Senders senders = {num_senders, stride, weights};
    float *scratch = calloc(padded(of), (1 + num_senders) * sizeof(float) + batch_rows(of));
    if (!scratch) return 0;
    for (int64_t number = 0; number < count; number++)
        for (int64_t row_block = 0; row_block < of->row_blocks; row_block++)
            WITH_KNOWN_COLUMNS(of, known, add_row_block(sums + number, row_block, d, &known, &senders, clears, tensors, scratch))
    free(scratch);
    return 1;
}

/* --- copying ------------------------------------------------------------------------------------------------------------------ */

int copy_rows(const int32_t *table, Tensors tensors, float *tiles, int64_t count, int64_t width, int64_t to_tiles) {
    const Geometry of = {.row_blocks = count, .height = 1, .columns = width};
    for (int64_t number = 0; number < count; number++, tiles += width) {
        float *row = row_of(table, tensors, number, &of);
        if (row) memcpy(to_tiles ? tiles : row, to_tiles ? row : tiles, width * sizeof(float));
        else if (to_tiles) memset(tiles, 0, width * sizeof(float));
    }
    return 1;
}
