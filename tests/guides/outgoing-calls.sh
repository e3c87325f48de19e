# shellcheck shell=bash
export PYTHONPATH=$TOP/clients/python PYTHONDONTWRITEBYTECODE=1
