# no settings
