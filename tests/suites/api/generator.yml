post_hooks: []
# The generator knows only one binary media type.
content_type_overrides:
  image/png: application/octet-stream
