"""torchrun's target: torchrun --nproc-per-node 2 --master-port 29400 launchers/train.py CONFIG [a.b=c ...]."""

from disttrain.launch.worker import main

if __name__ == "__main__":
    main()
