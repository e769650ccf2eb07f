"""Visits every reachable state of a model."""


def explore(start, steps, faults, violation, stuck):
    """Return the first broken promise, or None.

    `steps` yields the states that must eventually follow, and `faults` those that may. `violation` judges every state,
    and `stuck` those without a step.
    """
    seen, todo = {start}, [start]
    while todo:
        state = todo.pop()
        following = set(steps(state))
        if problem := violation(state) or (not following and stuck(state)):
            return problem
        new = following.union(faults(state)) - seen
        seen |= new
        todo += new
    return None
