import django_tasks.signals
from mysite.tasks_api import task


@task
def clean_up():
    return "blog"


started = []


def note_start(task_result, **members):
    started.append(task_result.id)


django_tasks.signals.task_started.connect(note_start)


@django_tasks.task(takes_context=True)
def backported(context):
    """On Django 6 it is a task of another library than the others, as those of Wagtail are."""
    return [type(context).__module__, [id for id in started if id == context.task_result.id]]
