"""Operations, one package per feature, each with the phases that only it uses."""
