"""Who the members are: changes of the view, joining, leaving and rival sides. Read `membership` first."""
