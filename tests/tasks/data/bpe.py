"""A tiny trained tokenizer."""

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

SENTENCE = "the quick brown fox jumps over the lazy dog\n"


def save_bpe(path, special="<|endoftext|>", configure=lambda tokenizer: None):
    """Train a byte-level BPE on a sentence, so that any text can be encoded and decoded, and save it."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(show_progress=False, vocab_size=300, special_tokens=[special], initial_alphabet=alphabet)
    tokenizer.train_from_iterator([SENTENCE], trainer)
    configure(tokenizer)
    tokenizer.save(str(path))
    return tokenizer
