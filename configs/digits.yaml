# Handwritten digits in ten classes, by a small multilayer perceptron: a few seconds, with nothing to download.
model: {name: mlp, hidden: [64]}
data: {name: digits}
objective: {name: classification}
optimizer: {name: sgd, lr: 0.1, momentum: 0.9}
strategy: {name: ddp}  # fixed, so that real and simulated runs can be compared; between machines, use auto
training: {steps: 300, batch_size: 64, validate_every: 100}
