package tollkeeper.spring;

import java.util.Map;

/** The login form that {@code tollkeeper.login.*} describes. */
record LoginForm(TollkeeperProperties.Login settings) {
  /** The order of the login filter: before Spring Security, and the main filter's default. */
  static final int FILTER_ORDER = -102;

  LoginForm {
    if (!settings.path().startsWith("/")) {
      throw new IllegalArgumentException(
          "tollkeeper.login.path must start with /, but is \"" + settings.path() + "\"");
    }
  }

  /** Returns whether a request submits the form, given its decoded path. */
  boolean isSubmittedBy(String method, String path) {
    return method.equalsIgnoreCase("POST") && path.equals(settings.path());
  }

  /** Trims the name as Spring Security does. Otherwise, each added space would reset a lockout. */
  Map<String, String> attributes(String username) {
    return username == null ? Map.of() : Map.of("username", username.trim());
  }

  /** Warns if a request that Spring Security has treated as a form login was not checked. */
  void warnIfUnchecked(String method, String path) {
    if (settings.api() != null && !isSubmittedBy(method, path)) {
      Log.warnOnce(
          "a form login was not checked, because it was not posted to "
              + settings.path()
              + ": set tollkeeper.login.path to the form's path");
    }
  }
}
