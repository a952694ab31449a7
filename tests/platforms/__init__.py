"""Other Pythons and operating systems, by stand-ins for what they lack."""
