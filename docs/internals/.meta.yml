# The site's search is for users, so it skips the pages in this directory.
search:
  exclude: true
