/* The two loops over signs that need several passes in torch. sign_kernels.py compiles and describes them.
 *
 * Neither sums over a block, because torch's order of summation depends on the processor. So the bits are torch's.
 * Blocks are multiples of 8 entries. Payloads have no alignment.
 */
#include <stdint.h>

#define OFFSET_BITS 3u /* as in zeros.py */
#define SIGN_BIT 0x80000000u
#define CHUNK 1024
#define BYTES_TO_BITS 0x0102040810204080u /* moves the lowest bits of eight bytes into the highest byte */

typedef float Floats __attribute__((vector_size(32), aligned(4), may_alias));
typedef uint32_t Words __attribute__((vector_size(32)));
typedef union { uint32_t bits; float value; } Scale;

static void add_signs(float *out, const uint8_t *packed, int64_t length, float size) {
    const Words masks = {1, 2, 4, 8, 16, 32, 64, 128};
    const Scale scale = {.value = size};
    for (int64_t byte = 0; byte < length / 8; byte++) {
        const Words negative = (Words)((masks & packed[byte]) == 0) & SIGN_BIT;
        ((Floats *)out)[byte] += (Floats)(negative ^ scale.bits);
    }
    for (int64_t entry = length / 8 * 8; entry < length; entry++)
        out[entry] += packed[entry / 8] >> entry % 8 & 1 ? size : -size;
}

/* A block with zeros has two bits for every second entry: whether it moves, and whether upwards. */
static void add_half(float *out, const uint8_t *packed, int64_t length, float size, int64_t offset) {
    const Words masks = {1, 0, 4, 0, 16, 0, 64, 0};
    const Scale scale = {.value = size};
    const int64_t num_bytes = length < offset ? 0 : (length - offset) / 8;
    for (int64_t byte = 0; byte < num_bytes; byte++) {
        const Words moves = (Words)((masks & packed[byte]) != 0);
        const Words negative = (Words)((masks << 1 & packed[byte]) == 0) & SIGN_BIT;
        ((Floats *)(out + offset))[byte] += (Floats)((negative ^ scale.bits) & moves);
    }
    const float levels[4] = {0, -size, 0, size};
    for (int64_t pair = 4 * num_bytes; pair < length / 2 && offset + 2 * pair < length; pair++)
        out[offset + 2 * pair] += levels[packed[pair / 4] >> pair % 4 * 2 & 3];
}

void add_decoded(float *out, int64_t d, int64_t block, const uint8_t *payloads, int64_t stride, const float *weights, int64_t n) {
    const int64_t num_blocks = (d + block - 1) / block;
    for (int64_t number = 0; number < num_blocks; number++) {
        const int64_t start = number * block, length = d - start < block ? d - start : block;
        for (int64_t sender = 0; sender < n; sender++) {
            const uint8_t *payload = payloads + sender * stride, *packed = payload + 1 + 4 * num_blocks + start / 8;
            Scale scale = {.value = __builtin_nanf("")};
            if (payload[0]) /* the status byte: the input was finite */
                __builtin_memcpy(&scale, payload + 1 + 4 * number, 4);
            if (scale.bits & SIGN_BIT && __builtin_isfinite(scale.value)) {
                const Scale size = {.bits = scale.bits & ~(SIGN_BIT | OFFSET_BITS)};
                add_half(out + start, packed, length, size.value * weights[sender], scale.bits & OFFSET_BITS);
            } else {
                add_signs(out + start, packed, length, scale.value * weights[sender]);
            }
        }
    }
}

/* Writes the magnitudes of x, and a bit for each entry that is not negative. Returns whether any entry is zero. */
int split(const float *restrict x, int64_t d, float *restrict sizes, uint8_t *restrict packed) {
    int has_zeros = 0;
    for (int64_t start = 0; start < d; start += CHUNK) {
        const int64_t length = d - start < CHUNK ? d - start : CHUNK;
        union { uint8_t bytes[CHUNK]; uint64_t words[CHUNK / 8]; } is_positive;
        is_positive.words[(length - 1) / 8] = 0; /* the bits after the end */
        for (int64_t entry = 0; entry < length; entry++) {
            sizes[start + entry] = __builtin_fabsf(x[start + entry]);
            is_positive.bytes[entry] = x[start + entry] >= 0;
            has_zeros |= x[start + entry] == 0;
        }
        for (int64_t byte = 0; 8 * byte < length; byte++)
            packed[start / 8 + byte] = is_positive.words[byte] * BYTES_TO_BITS >> 56;
    }
    return has_zeros;
}
