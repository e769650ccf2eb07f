from mysite.tasks_api import task


@task
def clean_up():
    return "blog"
