"""How ranks find each other, which of them are let in, and where they listen. Begin with `meeting.py`."""
