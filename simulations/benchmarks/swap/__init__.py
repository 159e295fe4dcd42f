"""What does `disttrain attach optimizer.name=cosmos` gain over the program's AdamW?

`losses.py` has the steps to AdamW's loss, from the trainings of `trainings.py`. `link.py` has the time to that loss on a
slow link, from real runs of `program.py`.
"""
