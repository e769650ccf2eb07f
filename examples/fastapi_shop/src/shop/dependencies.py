import os
from collections.abc import Iterator
from functools import cache
from typing import Annotated

from fastapi import Depends
from sqlalchemy.orm import Session

import dida

from .database import SessionLocal


def get_session() -> Iterator[Session]:
    with SessionLocal() as session:
        yield session


@cache
def get_dida() -> dida.Client:
    return dida.connect(os.environ.get("DIDA_URL", "localhost:2000"), deadline=5)


SessionDep = Annotated[Session, Depends(get_session)]
DidaDep = Annotated[dida.Client, Depends(get_dida)]
