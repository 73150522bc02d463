"""Development tools. They are not part of the wheel or the images."""
