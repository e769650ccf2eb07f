"""The Django app whose migration creates the tables of `dida.sql`. Add `"dida.sql.django"` to `INSTALLED_APPS`."""
