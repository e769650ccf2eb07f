"""What every process needs from its operating system: clocks, timers, forks, standard streams and resources."""
