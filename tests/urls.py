"""An HTTP client for tests that expect some requests to fail."""

import urllib.request
from urllib.error import HTTPError


def urlopen(url, *args, **options):
    """Call `urllib.request.urlopen`, and close an error response before raising it.

    An `HTTPError` that is discarded while open causes a `ResourceWarning`.
    """
    try:
        return urllib.request.urlopen(url, *args, **options)
    except HTTPError as error:
        error.close()
        raise
