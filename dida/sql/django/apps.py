"""The app's configuration."""

from django.apps import AppConfig


class SqlConfig(AppConfig):  # type: ignore[misc]
    """Gives the app a label of its own, which would otherwise be `django`."""

    name = "dida.sql.django"
    label = "dida_sql"
    verbose_name = "DIDA"
