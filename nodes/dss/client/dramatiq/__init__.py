"""The Dramatiq broker, which `dss.dramatiq` exports. Importing its modules needs Dramatiq."""
