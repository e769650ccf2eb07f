"""What the tests of the console share."""

REASONS = [
    (
        "boom at position 0 on w1 raised ConnectionError: mail server down",
        "ConnectionError: mail server down (boom, on w1)",
    ),
    ("shop.tasks.pay at position 12 on gpu-1 raised KeyError", "KeyError (shop.tasks.pay, on gpu-1)"),
    ("Add at position 0 on w1 failed: no-such-record: nobody", "no-such-record: nobody (Add, on w1)"),
    (
        "a at position 0 on w1 raised E: b at position 1 on w2\nraised F",
        "E: b at position 1 on w2\nraised F (a, on w1)",
    ),
    ("a at position 0 on w1, executed again, is not deterministic", "executed again, is not deterministic (a, on w1)"),
    ("order raised ValueError: no items", "ValueError: no items (order)"),
    ("order failed at my shop.py line 7: pay raised OSError: $1 \\1", "OSError: $1 \\1 (pay, in order)"),
    ("order failed: pay raised OSError: down", "OSError: down (pay, in order)"),
    ("order failed: no-such-run: r1", "no-such-run: r1 (order)"),
    ("cancelled, at a at position 0", "cancelled, at a at position 0"),
    ("no worker has the operator a", "no worker has the operator a"),
    ("", ""),
]
